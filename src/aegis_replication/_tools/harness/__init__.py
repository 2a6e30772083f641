"""Local node processes, and a proxy that injects network faults between them."""
