"""Durable work queues: their keys, claims and jobs."""
