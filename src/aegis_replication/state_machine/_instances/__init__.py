"""Instances of users' classes inside the key-value machine: their messages, tables and snapshots."""
