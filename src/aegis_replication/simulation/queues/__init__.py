"""The simulation of work queues."""
