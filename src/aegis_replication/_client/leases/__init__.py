"""Leases, their renewal, and the expiry of keys."""
