"""Watches, leases and locks without I/O."""
