from aegis_replication._core.consensus.raft import *
