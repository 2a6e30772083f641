"""Decide what `aegis import` writes, so that it doesn't harm the locks, queues and indexes of a running cluster."""
