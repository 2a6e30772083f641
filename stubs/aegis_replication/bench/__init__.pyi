from aegis_replication._tools.bench import *
