"""The client side of replicated CRDT objects."""
