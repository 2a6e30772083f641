"""The scenarios "engine-altered-state" and "engine-upgrades", in which the engines of a group come to differ."""
