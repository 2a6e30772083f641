from aegis_replication._keys.store.memory import *
