from aegis_replication._server.node import *
