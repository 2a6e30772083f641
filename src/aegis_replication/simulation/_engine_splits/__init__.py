"""The scenario "engine-splits": the shards of a storage engine split under faults."""
