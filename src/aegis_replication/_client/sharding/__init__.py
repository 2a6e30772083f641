"""Routing of calls to shards, and merging of their results."""
