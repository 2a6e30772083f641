"""The simulation of watches, expiring keys, leases and locks."""
