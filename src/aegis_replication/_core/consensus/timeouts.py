"""The rules by which Raft waits longer than its configured timeouts. Only that of the lease affects safety.

T is the maximum election timeout. The last column names the module that applies the rule.

| Condition | Wait | Reason | Module |
| --- | --- | --- | --- |
| A peer has the disk store. | 600 ms of silence | Its reads can block it. | replica_state |
| A peer has a storage engine. | 2 s of silence | Its event loop waits for the GIL. | replica_state |
| A command has blocked a leader. | twice as long, up to 60 s | The next leader would block too. | replica_state |
| A link reports congestion. | 15 s of silence | Heartbeats queue behind data. | replica_state |
| No leader, and this disk is slow. | up to 8 timeouts | An election takes two flushes. | replica_state |
| A blocked leader's connection ends. | no early election | The transport has closed it for its silence. | follower |
| This node's vote took over T to flush. | twice that plus T, up to 24 T | The other votes are as slow. | voting |
| This node has priority 0, or replays. | 10 T without a leader | Another node should lead. | voting |
| A leader has a lease. | votes, until it ends | It may serve reads until then. | voting |
| A leader's write is stuck. | 4 T before it resigns | Cloud disks have shorter spikes. | leader |
| Its followers' disks are slow too. | 3 times their delay, up to 24 T | No other leader would be faster. | leader |
| An election or a transfer has ended. | 10 T before a transfer | The leader must not flap. | leadership_transfer |
| An append or a snapshot is unanswered. | by its size, up to 10 T | The link may be slow. | replication |
| Its link is congested too. | 2 min more | A repeat would lengthen the queue. | replication |
| A node has 32 or more shards. | up to 10 times each timeout | Idle shards should cost little. | sharding.specs |

`slow_peers` measures the delays of disks and links that these rules use.
"""

from typing import Final

# --- silent peers ---

DISK_STORE_TIMEOUT_MS: Final = 600.0
"""The shortest timeout for a connected peer with the disk store. A read on a busy disk can take 400 ms."""

ENGINE_TIMEOUT_MS: Final = 2_000.0
"""The shortest timeout for a connected peer with a storage engine. Each of its system calls may wait for the GIL."""

PATIENCE_PERIOD_MS: Final = 60_000.0
PATIENCE_MS_MAX: Final = 60_000.0
"""For how long timeouts stay longer after users' commands have blocked a leader, and how long they get at most."""

SILENT_CONNECTION_MS: Final = 1_000.0
"""The shortest silence after which a transport gives up a connection."""

# --- slow links ---

CONGESTION_MS: Final = 1_000.0
"""How long a link counts as congested after a report. A lost TCP segment stops the reports for 200 ms or more."""

CONGESTED_TIMEOUT_MS: Final = 15_000.0
"""How long a peer's messages may be held up by a congested link: the time of 512 KiB at 280 kbit/s.

There must be a limit, because the bytes may belong to another group, while the peer has stopped leading this one.
"""

STALL_TIMEOUTS: Final = 10
"""How long a snapshot or append may stall at most before it counts as lost, in maximum election timeouts."""

SLOW_BYTES_PER_MS: Final = 100
"""The rate at which appends are given time to arrive. On a full link, a first report of congestion can be late."""

TRANSIT_MS: Final = 120_000.0
"""How long a message may wait behind others on a congested link: about the time of a full queue at 2 Mbit/s."""

# --- slow disks ---

ELECTION_STRETCH_MAX: Final = 8.0
"""The largest factor by which a node's own slow disk stretches its election timeout."""

DISK_STALL_TIMEOUTS: Final = 4
"""A leader steps down if a write takes this many election timeouts. Cloud disks often have shorter spikes."""

SLOWNESS_FACTOR: Final = 3
"""How many times its followers' delay a leader's write may take. Even on an equal disk, it can wait for two flushes."""

SLOW_DISKS_TIMEOUTS: Final = 24
"""How many election timeouts a leader or an election waits at most for slow disks: two flushes of 3.6 s by default."""

# --- the choice of a leader ---

LAST_RESORT_TIMEOUTS: Final = 10
"""After how many maximum election timeouts without a leader a node of priority 0 stands for election, too."""

RETRY_PAUSE_TIMEOUTS: Final = 10
"""The delay after an election or a failed transfer before an automatic transfer, in maximum election timeouts."""

# --- many shards ---

REPLICAS_PER_STRETCH: Final = 16
SHARD_STRETCH_MAX: Final = 10
"""For how many replicas on each node the timeouts of shards grow by their configured value, and the largest factor."""
