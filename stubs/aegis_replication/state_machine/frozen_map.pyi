from aegis_replication._keys.store.frozen_map import *
