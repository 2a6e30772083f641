"""Checkers for the invariants of simulated runs. They observe the production code from outside."""
