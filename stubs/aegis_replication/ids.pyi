from aegis_replication._base.ids import *
