"""Simulated clusters whose clients use objects."""
