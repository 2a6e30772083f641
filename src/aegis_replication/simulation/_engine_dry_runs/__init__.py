"""The scenario "engine-dry-runs": leaders keep failing commands out of the log, under faults."""
