"""Two-phase commit across shards without network or clock: which command comes next, and what an answer means."""
