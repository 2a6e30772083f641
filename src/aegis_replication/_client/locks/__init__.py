"""Locks, semaphores and elections."""
