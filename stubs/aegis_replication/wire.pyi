from aegis_replication._core.protocol.wire import *
