from aegis_replication._core.consensus.changes import *
