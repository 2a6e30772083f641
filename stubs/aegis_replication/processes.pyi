from aegis_replication._tools.harness.processes import *
