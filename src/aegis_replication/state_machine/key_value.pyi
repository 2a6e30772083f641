from aegis_replication._keys.machine import *
