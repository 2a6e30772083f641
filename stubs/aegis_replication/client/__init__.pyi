from aegis_replication._client import *
