"""Observability of a node: logs, metrics, versions and status rows."""
