"""Collects the state of the cluster for the status page, and samples the node's own activity."""

import asyncio
import time
from collections.abc import Callable, Sequence
from math import inf
from typing import Any, Final

import msgspec

from aegis_replication._client.rpc.dialing import Dialer
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.management import Describe, ShardOverview, encode_management
from aegis_replication._core.protocol.status import StatusReport, parse_status
from aegis_replication._server.http.answer import HttpResponse, Request, error
from aegis_replication._server.http.node_view import view_of
from aegis_replication._server.http.status_page.links import NodeLinks
from aegis_replication._server.node.node import Node
from aegis_replication._server.observability.activity import SLOT_SECONDS, ActivityPoint, ClusterActivity
from aegis_replication._server.observability.diagnosis import Diagnosis, catalog_address, diagnose, diagnose_alone
from aegis_replication._server.observability.rows import move_steps, replica_state
from aegis_replication._server.observability.survey import StatusSurvey
from aegis_replication.errors import AegisError, Unavailable

STATE_CACHE_SECONDS: Final = 1.0
"""Viewers who may see the same share one state for this long, so that the load doesn't depend on their number."""

IDLE_TIMEOUT_SECONDS: Final = 10.0
"""The connections to other nodes are closed when nobody has asked for this long."""

SHARDS_MAX: Final = 256
STEPS_MAX: Final = 12
_KEY_BYTES_MAX: Final = 80


class ClusterMonitor:
    """Asks all nodes for their status as `aegis status` does, but only while somebody views the page.

    `needs_token` says whether the other nodes require the viewer's token, because this node has no certificate to show.
    """

    def __init__(self, node: Node, dialer: Dialer, needs_token: Callable[[], bool]) -> None:
        self._node, self._needs_token = node, needs_token
        self._links = NodeLinks(dialer)
        self._activity = ClusterActivity()
        self._lock = asyncio.Lock()
        self._cache: dict[bool, tuple[float, HttpResponse]] = {}  # by `may_read_all`, with the time of collection
        self._collected_at = -inf

    async def run(self) -> None:
        """Sample the node's activity and close idle connections, until cancelled."""
        try:
            while True:
                if self._node.has_started:
                    self._node.sample_activity()
                if self._age_seconds > IDLE_TIMEOUT_SECONDS:
                    self._links.close()
                await asyncio.sleep(SLOT_SECONDS - time.time() % SLOT_SECONDS + 0.01)  # timers may fire early
        finally:
            self._links.close()

    async def state(self, request: Request) -> HttpResponse:
        """Return the state of the cluster, or 503 if the node hasn't started or has failed."""
        if not self._node.has_started:
            return error(503, f"{self._node.id} is still starting")
        if failure := view_of(self._node, request).liveness().get("failed"):  # an embedding program may live on
            return error(503, f"{self._node.id} {failure}")
        async with self._lock:
            now = asyncio.get_running_loop().time
            collected_at, response = self._cache.get(request.may_read_all, (-inf, None))
            if response is None or now() - collected_at >= STATE_CACHE_SECONDS:
                response = HttpResponse(200, msgspec.json.encode(await self._collect(request)))
                self._collected_at = now()
                self._cache[request.may_read_all] = self._collected_at, response
        return response

    @property
    def _age_seconds(self) -> float:
        """The time since the state was last collected."""
        return asyncio.get_running_loop().time() - self._collected_at

    async def _collect(self, request: Request) -> dict[str, Any]:
        """Return the current state of the cluster, as the caller of `request` may see it."""
        own = self._extract_activity(view_of(self._node, request).status_report(with_activity=True))
        unlisted = [peer for peer, address in own.addresses.items() if ":" not in address]
        if unlisted:  # nodes inside programs need no client port
            note = f"only {own.node} is shown: there is no client port at {', '.join(unlisted)}"
            diagnosis = diagnose_alone(own, self._node.shard_overview(), note)
        else:
            diagnosis = await self._diagnose(own, request)
        return page_state(own, diagnosis, self._activity.points([row["node"] for row in diagnosis.rows], time.time()))

    async def _diagnose(self, own: StatusReport, request: Request) -> Diagnosis:
        """Ask the other nodes, and return the diagnosis."""
        token = request.token if self._needs_token() else b""
        body = wire.WITH_ACTIVITY if request.may_read_all else wire.REDACTED_WITH_ACTIVITY
        survey = StatusSurvey([own.client_address])
        survey.add([own])
        while survey.waiting:
            survey.add(await asyncio.gather(*(self._ask_status(address, body, token) for address in survey.waiting)))
        nodes = survey.nodes()
        address = catalog_address(nodes)
        if address is None:
            return diagnose(nodes, None)
        if address == own.client_address:
            return diagnose(nodes, self._node.shard_overview() or Unavailable("the catalog's leader is new"))
        try:
            reply = await self._links.ask(address, wire.MANAGE, encode_management(Describe()), token)
        except AegisError as failure:
            return diagnose(nodes, failure)
        return diagnose(nodes, msgspec.convert(reply, ShardOverview))

    async def _ask_status(self, address: str, body: bytes, token: bytes) -> StatusReport | AegisError:
        """Return the status of the node at `address`, or the error of the request."""
        try:
            reply = await self._links.ask(address, wire.STATUS, body, token)
            return self._extract_activity(parse_status(reply))
        except AegisError as failure:
            return failure

    def _extract_activity(self, report: StatusReport) -> StatusReport:
        """Record the samples in a node's status, and return the status. Earlier releases send no samples."""
        if report.activity is not msgspec.UNSET:
            self._activity.add(report.node, report.activity, time.time())
        return report


def page_state(own: StatusReport, diagnosis: Diagnosis, points: Sequence[ActivityPoint | None]) -> dict[str, Any]:
    """Return the JSON for the page of the node whose status is `own`. Its layout may change in any release."""
    return {
        "cluster": own.cluster,
        "node": own.node,
        "leader": diagnosis.leader,
        "problems": diagnosis.problems,
        "notes": diagnosis.notes,
        "nodes": diagnosis.rows,
        "is_sharded": diagnosis.is_sharded,
        "shards": diagnosis.overview and _shard_map(diagnosis.overview),
        "slot_seconds": SLOT_SECONDS,
        "activity": points,
    }


def _shard_map(overview: ShardOverview) -> dict[str, Any]:
    """Return the shard map. Of more than SHARDS_MAX shards, those that are unhealthy or changing are listed first."""
    moving = {row.shard: row for row in overview.moving}
    notable = {*moving, *overview.splitting, *overview.merging, *overview.under_replicated}
    shown = sorted(overview.shards, key=lambda row: row.leader is not None and row.id not in notable)[:SHARDS_MAX]
    is_range = overview.sharding.strategy == "range"
    steps = move_steps(overview)
    return {
        "strategy": overview.sharding.strategy,
        "replication_factor": overview.sharding.replication_factor,
        "count": len(overview.shards),
        "keys": overview.keys,
        "size_bytes": sum(row.size_bytes for row in overview.shards),
        "nodes": [row.node for row in overview.nodes],
        "rows": [
            {
                "id": row.id,
                "keys": row.keys,
                "size_bytes": row.size_bytes,
                "load": row.load,
                "why": row.why,
                "start": row.start[:_KEY_BYTES_MAX].decode(errors="backslashreplace") if is_range else None,
                "marks": [replica_state(node.node, row, moving.get(row.id)) for node in overview.nodes],
            }
            for row in sorted(shown, key=lambda row: row.start if is_range else row.id)
        ],
        "steps": steps[:STEPS_MAX],
        "step_count": len(steps),
        "remaining_s": overview.remaining_s,
        "splitting": overview.splitting,
        "merging": [*overview.merging],
        "moves": overview.moves,
        "splits": overview.splits,
        "merges": overview.merges,
    }
