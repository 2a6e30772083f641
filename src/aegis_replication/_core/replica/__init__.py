"""One Raft group on one node: proposals, reads and snapshots."""
