from aegis_replication.transport.certificates import *
