"""The checks that `testing.check_machine` runs on a StorageEngine.

Reading order: `driver`, `history`, `rules`, `crashes`, `trials`, `dry_runs`.
"""
