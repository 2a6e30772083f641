"""The ordered store in memory with its containers, and the adapters and interfaces for other stores."""
