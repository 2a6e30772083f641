"""Rebuilds tables for Alembic's `batch_alter_table`, whose own way keeps only what SQLAlchemy can reflect.

Alembic still computes the new table, but only what the revision states is taken from that. The rest keeps its text.
"""
