from aegis_replication._core.consensus.messages import *
