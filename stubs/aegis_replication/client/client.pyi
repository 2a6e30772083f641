from aegis_replication._client.client import *
