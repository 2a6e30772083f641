"""The replicated state machines, and the sessions that deduplicate retries."""
