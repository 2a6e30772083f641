"""Simulated sharded clusters: replicas that come and go, clients that route, and nodes that join, leave and die."""
