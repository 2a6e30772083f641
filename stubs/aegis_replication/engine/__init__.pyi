from aegis_replication._core.engine import *
