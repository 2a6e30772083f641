"""The base class of the clients that watch, and hold leases and locks, with or without shards."""

from collections.abc import Iterable
from typing import Any, Final

import msgspec

from aegis_replication._base.ids import GroupId
from aegis_replication._core.protocol import wire
from aegis_replication.shard.map import Shard
from aegis_replication.simulation.checkers.transactions import TransactionLedger
from aegis_replication.simulation.cluster import Cluster
from aegis_replication.simulation.coordination.model import CoordinationModel
from aegis_replication.simulation.shards.cluster import ShardedCluster
from aegis_replication.simulation.shards.transaction_clients import Script, ScriptedClient
from aegis_replication.simulation.workload import Client
from aegis_replication.state_machine.message import Message

COMPACTED: Final = object()
"""The result of a query that was refused as too old."""


class CoordinatingClient(ScriptedClient):
    """A ScriptedClient with typed results. `completed_rounds` serves the check of liveness."""

    def __init__(self, index: int, cluster: Cluster, ledger: TransactionLedger, timeout_ms: float) -> None:
        super().__init__(index, cluster, ledger, timeout_ms)
        self._is_sharded = isinstance(cluster, ShardedCluster)
        self.completed_rounds = 0

    def _model(self, shard: GroupId) -> CoordinationModel:
        """Return the model of a shard."""
        model = super()._model(shard)
        assert isinstance(model, CoordinationModel), f"shard {shard} has a {type(model).__name__}"
        return model

    def _ask_each(self, requests: dict[Shard, Message]) -> Script:
        """Send one request to each shard, and return the results of those that were answered."""
        answers = (yield {shard.id: request for shard, request in requests.items()}) if requests else {}
        return {
            shard: answer if answer is COMPACTED else type(request).decode_result(msgspec.msgpack.encode(answer))
            for shard, request in requests.items()
            if (answer := answers.get(shard.id)) is not None
        }

    def _follow_splits(self, shards: Iterable[Shard]) -> dict[Shard, tuple[Shard, ...]]:
        """Adopt the newest known map, and return the successors of those `shards` that have split or merged."""
        ranges = self._ranges = self.map or self._ranges
        current = {(each.id, each.generation) for each in ranges}
        return {each: ranges.shards_within(each) for each in shards if (each.id, each.generation) not in current}

    def _request_routes(self) -> None:
        """Ask for routes, if the cluster has shards."""
        if self._is_sharded:
            super()._request_routes()

    def _encode_request(self, kind: int, group: GroupId, number: int, body: bytes) -> bytes:
        """Return the packet of a request. Only with shards does it name a generation."""
        sender: Any = ScriptedClient if self._is_sharded else Client
        return bytes(sender._encode_request(self, kind, group, number, body))

    def receive(self, packet: bytes) -> None:
        """Take a node's reply. A write under a lease that has ended counts as unanswered."""
        number, status, _ = wire.decode_reply(packet[4:])
        if number in self.pending and status == wire.COMPACTED:
            self._finish(self.pending[number], COMPACTED)
        elif number in self.pending and status == wire.LEASE_NOT_FOUND:
            self._give_up(self.pending[number])
        else:
            super().receive(packet)
