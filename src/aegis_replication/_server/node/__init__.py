"""The running node: the host that connects its groups to a disk, a network and a clock.

One event loop owns all of a node's state. Each turn passes the queued events to the groups, and executes their effects.
Threads and the flush helper do only blocking work, and return their results as events.

Reading order:

1. `startup`, `node`, `overdue_work`: the construction of the groups, the node's life cycle, and the work before a stop.
2. `turn_host`: the I/O of a turn. `_server.runtime` decides when turns run, and does the disk work between them.
3. `client_ports`, `guard`, `audit`: client connections and access control.
4. `notifications`, `event_streams`, `probes`, `metrics`, `queue_survey`: what operators and programs can observe.

Invariants:

- A group learns that a write is durable only after its flush has ended.
- A disk error or a failed assertion stops the node, because a faulty replica could damage the others.
- Nothing blocks the event loop for long: long work runs in steps between turns, or in a thread.
"""

from aegis_replication._base.ids import DATA_GROUP as DATA_GROUP
from aegis_replication._server.node.node import Node as Node
from aegis_replication._server.node.startup import NodeOptions as NodeOptions
