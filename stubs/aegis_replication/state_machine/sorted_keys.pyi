from aegis_replication._keys.store.sorted_keys import *
