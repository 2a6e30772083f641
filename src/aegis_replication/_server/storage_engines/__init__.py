"""Runs a program's StorageEngine as a machine.

Reading order: `adapter`, `handlers`, `declarations`, `directories`, `metadata`, `checkpoints`.

This code blocks, and runs in the engine's threads. The event loop only checks commands, and reads finished checkpoints.
"""
