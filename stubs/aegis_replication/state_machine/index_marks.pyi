from aegis_replication._keys.indexes.marks import *
