"""Work on data directories while no node runs on them: restoring a backup, recovering a cluster, setting data aside."""
