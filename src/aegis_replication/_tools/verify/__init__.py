"""Fault injection on node processes, with checks of the histories that clients observe."""
