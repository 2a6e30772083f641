from aegis_replication._server.observability.rows import *
