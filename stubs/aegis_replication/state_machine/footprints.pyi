from aegis_replication._keys.footprints import *
