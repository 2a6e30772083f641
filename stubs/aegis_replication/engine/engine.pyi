from aegis_replication._core.engine.engine import *
