from aegis_replication._core.replica.replica import *
