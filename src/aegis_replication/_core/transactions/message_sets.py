"""The commands and queries that a client may send to a group that holds keys.

Permissions and lock waits decode requests with these unions. Leader-only commands must stay out of them, so that no
role permits one. A test compares the unions with the handler tables of the machines.
"""

from typing import TypeAlias

from aegis_replication._core.transactions.commands import Commit, Prepare, Resolution, Unsettled
from aegis_replication._keys.instances.messages import InstanceCommand
from aegis_replication._keys.machine import KeyValueQuery
from aegis_replication._keys.queues import Claim
from aegis_replication.state_machine.commands import Command
from aegis_replication.state_machine.coordination import HistoryCommand, LeaseCommand
from aegis_replication.state_machine.txn import Txn

AnyCommand: TypeAlias = (
    Command | LeaseCommand | HistoryCommand | InstanceCommand | Txn | Claim | Prepare | Commit | Resolution
)
AnyQuery: TypeAlias = KeyValueQuery | Unsettled
