"""The state that a key-value machine keeps once tracking is on: its history, leases and deadlines."""
