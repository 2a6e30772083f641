"""The client side of transactions and of two-phase commit."""
