"""The scenario "engine-recordings": replicas replay what handlers with random effects have done on the leader."""
