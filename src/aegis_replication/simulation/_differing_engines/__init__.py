"""The scenarios "engine-altered-state", "engine-upgrades" and "engine-flaws", in which a group's engines differ."""
