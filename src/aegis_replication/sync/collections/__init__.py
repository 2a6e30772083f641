"""Blocking collections."""
