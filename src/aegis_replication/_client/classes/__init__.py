"""Calls of replicated classes: the methods of Client, and the proxies that they return."""
