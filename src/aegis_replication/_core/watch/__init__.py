"""The client side of a watch without I/O: cursors, and the paging through one shard."""
