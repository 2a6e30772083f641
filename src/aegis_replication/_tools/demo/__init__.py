"""A local cluster of node processes, for interactive use or for the durability check."""
