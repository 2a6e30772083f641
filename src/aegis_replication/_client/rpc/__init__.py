"""Requests to one Raft group: connections, leader discovery, sessions and retries."""
