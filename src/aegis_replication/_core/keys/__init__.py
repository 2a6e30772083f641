"""The services of a group that holds keys. Their replicated state is in the package `_keys`, below the core.

Reading order:

1. `services`: the connection of all the others to a replica.
2. `reads`, `cold_reads`: reads, which may wait for a lock, for a change or for the disk.
3. `watches`, `polls`: the long polls that wait for a change in their range.
4. `ticking`, `lease_clock`: the commands by which keys and leases expire. `state_size` measures what they have freed.
5. `claims`, `outages`: the workers that wait for jobs, and the time that they get after an outage.
6. `lifting`: the revision lift after a restore or a recovery.
7. `shards`: splits and merges.

Invariants:

- A service keeps only what a new leader can do without. All that must last goes through the log.
"""
