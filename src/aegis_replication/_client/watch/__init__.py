"""Watches and mirrors."""
