from aegis_replication._core.consensus.leader_lease import *
