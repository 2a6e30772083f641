"""Authorisation without network or clock: the rights of a user, and those that a request needs."""
