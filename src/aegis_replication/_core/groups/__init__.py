"""All replicas of a node, and the turn in which they take events and return effects."""
