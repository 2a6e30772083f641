"""Collections: typed views of the keys under a prefix."""
