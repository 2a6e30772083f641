"""The client side of leases and locks without I/O: validity, and the steps of an acquisition."""
