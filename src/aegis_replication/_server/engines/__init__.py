"""Runs a program's StorageEngine as a machine.

Reading order: `adapter`, `handlers`, `declarations`, `directories`, `metadata`, `checkpoints`. `slow_tasks` and
`abandoned` deal with methods that are slow, stuck, or outlast a stop. `ranges` and `transactions` serve a recovery.

The adapters block, and run in the engine's threads. The event loop only checks commands, and reads finished
checkpoints.
"""
