from aegis_replication._server.observability import *
