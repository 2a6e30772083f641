"""`open` and `Database`, which load the server only for a node in this process."""
