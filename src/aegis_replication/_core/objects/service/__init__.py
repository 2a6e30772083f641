"""A node's service for CRDT objects. A node imports it on first use."""
