"""Raft as in Figure 2 of the paper: no clock, no socket, no file. Programs use it through `aegis_replication.raft`."""
