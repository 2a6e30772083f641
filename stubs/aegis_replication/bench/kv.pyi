from aegis_replication._tools.bench.kv import *
