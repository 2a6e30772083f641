from aegis_replication._core.consensus import *
