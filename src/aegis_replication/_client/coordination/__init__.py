"""Watches, mirrors, leases, locks, semaphores and elections."""
