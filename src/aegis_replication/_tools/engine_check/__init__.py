"""What `testing.check_machine` does with a StorageEngine.

Reading order: `driver`, `history`, `rules`, `crashes`, `trials`.
"""
