"""The simulation of instances: a user's class, spread over shards by key."""
