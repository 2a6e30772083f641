from aegis_replication._tools.harness.link_proxy import *
