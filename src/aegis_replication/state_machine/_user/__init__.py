"""Replication of users' classes: `StateMachine`, `@command` and `@query`."""
