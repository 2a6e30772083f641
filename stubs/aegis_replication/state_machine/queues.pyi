from aegis_replication._keys.queues import *
