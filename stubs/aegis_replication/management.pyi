from aegis_replication._core.protocol.management import *
