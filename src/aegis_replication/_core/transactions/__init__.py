"""Two-phase commit: the coordinator, the participant and its locks."""
