"""Offline operations on data directories: restore, cluster recovery and quarantine."""
