"""The clients and the phases of a run of "engine-recordings"."""

import re
from collections.abc import Iterable, Mapping
from random import Random
from typing import Any, Final

from msgspec import msgpack

from aegis_replication._core.protocol import wire
from aegis_replication._core.transactions.commands import Prepare, Resolve, transaction_id
from aegis_replication.errors import InvariantBroken
from aegis_replication.log.frames import FORMAT_CHECKED_RECORDINGS
from aegis_replication.shard.catalog import Sharding
from aegis_replication.simulation._engine_dry_runs.scenario import DryRunScenario
from aegis_replication.simulation._engine_recordings.cluster import RecordingCluster
from aegis_replication.simulation._engine_recordings.engine import UNLUCKY
from aegis_replication.simulation._engine_splits.client import SplitClient, in_envelope
from aegis_replication.simulation._engine_splits.cluster import CONFIG
from aegis_replication.simulation._engine_splits.engine import Append
from aegis_replication.simulation._engine_splits.faults import SplitFaults
from aegis_replication.simulation._engine_splits.history import KEYS, History, Rows
from aegis_replication.simulation._engines import EngineKind
from aegis_replication.simulation.driver import Options
from aegis_replication.simulation.network import Weather
from aegis_replication.simulation.shards.transaction_clients import Script
from aegis_replication.state_machine.commands import SESSION_BYTES, Batch

_CALLS_BY_CLIENT: Final = (*[("append",)] * 3, *[("transact",)] * 3, ("append", "transact", "migrate"), ("abandon",))
_FAULTS: Final = ("crash", "crash_all", "isolate", "pause")


class _DrawHistory(History):
    """Also checks the draws of the handlers, which an answer has as further keys."""

    def __init__(self, replayed: set[int]) -> None:
        super().__init__()
        self._replayed = replayed

    def on_written(self, call: int, rows: Rows, lengths: Mapping[str, int], who: str) -> None:
        """Check the answer to a write."""
        self.on_draws(filter(str.isdigit, rows), who)
        super().on_written(call, {key: calls for key, calls in rows.items() if key in KEYS}, lengths, who)

    def on_draws(self, draws: Iterable[str], who: str) -> None:
        """Check that an answer is that of handlers whose recording was replayed."""
        if lost := sorted({*map(int, draws)} - self._replayed):
            raise InvariantBroken("an answer is that of a replayed recording", f"{who} has the draws {lost}")


class _RecordingClient(SplitClient):
    _history: _DrawHistory

    def abandon(self) -> Script:
        """Send a Prepare, its abort and a command at once. Without the abort, no command would join the dry run."""
        random, key, history = self._random, self._random.choice(KEYS), self._history
        shard = self._ranges.shard_for_key(key)
        yield {shard.id: Batch(())}  # opens the session, and finds the leader
        transaction = transaction_id(random.choice(self._ranges.shards).id, random.randbytes(SESSION_BYTES), 1)
        calls: Any = (in_envelope(Append(key, history.new_call((), is_atomic=False)), shard),)
        for step in Batch(()), Prepare(transaction, Batch(calls), abort_after_ms=100), Resolve(((transaction, False),)):
            self._send_request(shard.id, step)  # the entry of the first one delays the others
        yield from self.call(Append(key, history.new_call([key], is_atomic=True)), [key])
        yield self.timeout_ms * random.random()

    def receive(self, packet: bytes) -> None:
        """Take a reply. A handler's refusal is final, and its exception only if no other attempt is open."""
        number, status, body = wire.decode_reply(packet[4:])
        waiting, faults = self.pending.get(number), self._cluster.faults
        faults["session_expired"] += bool(waiting) and status == wire.SESSION_EXPIRED
        is_failed = waiting and status in (wire.FAILED, wire.INVALID)
        if not (waiting and is_failed and (found := re.search(rf"{UNLUCKY} (\d+) (\d+)", str(msgpack.decode(body))))):
            super().receive(packet)
            return
        faults["handler_refused" if status == wire.FAILED else "handler_raised"] += 1
        if status == wire.FAILED:
            self._history.on_draws([found[2]], f"the refusal of call {found[1]} of {self.name}")
        if status == wire.FAILED or waiting.open_attempts == 1:
            self._history.on_aborted(int(found[1]))
        self._give_up(waiting)


class _Faults(SplitFaults):
    def aim(self) -> None:
        """Draw one fault for the split."""
        self._aimed.append((self._random.choice(("splitting", "releasing", "pruning")), self._random.choice(_FAULTS)))


class RecordingRun(DryRunScenario):
    """Clients write while a leader fails, and during one split. Every third seed is upgraded from entry format 16."""

    counted = (
        *(*_FAULTS, "reply_lost", "session_expired", "handler_refused", "handler_raised", "changes_not_undone"),
        *("committed_across_shards", "commit_foreseen", "recording_skipped"),
        *("recorded_in_format_16", "recorded_in_format_17"),
    )

    def __init__(self, seed: int, options: Options) -> None:
        random, self._is_upgraded = Random(f"{seed}/engine recordings"), seed % 3 == 0
        config = CONFIG.replace(snapshot_threshold=random.choice((30, 200)))
        cluster = self.cluster = RecordingCluster(
            3,
            Sharding(
                "range" if seed & 4 else "hash",
                shard_count=options.shards,
                split_bytes=0,
                auto_rebalance=False,
                adaptive=False,
            ),
            EngineKind.of_seed(seed),
            is_online=random.random() < 0.75,
            seed=seed,
            config=config.replace(format_highest=FORMAT_CHECKED_RECORDINGS) if self._is_upgraded else config,
            weather=Weather(delay_mean_ms=random.choice((3.0, 8.0))),
            flush_aside=random.random() < 0.5,
        )
        cluster.watch.random, cluster.watch.sessions_max = random, random.choice((5, 100, 100))
        cluster.history, cluster.network.is_orderly = _DrawHistory(cluster.watch.replayed_draws), random.random() < 0.75
        self._random, self._faults = random, _Faults(cluster)
        self._clients = [_RecordingClient(cluster, kinds) for kinds in _CALLS_BY_CLIENT]
        for client in self._clients:
            client.pause_ms = 20.0

    def inject_faults(self) -> None:
        """Let a leader fail, upgrade the nodes one by one, and split a shard."""
        cluster, kind = self.cluster, self._random.choice(_FAULTS)
        cluster.run(2 * cluster.period_ms)
        if leader := cluster.current_leader(cluster.shards.shard_for_key(KEYS[0]).id):
            cluster.faults[kind] += 1
            getattr(self._faults, f"inject_{kind}")(leader)
        cluster.run(2 * cluster.period_ms)
        for node in cluster.nodes if self._is_upgraded else ():
            cluster.crash(node, losing="nothing")
            cluster.hosts[node].upgrade()
            cluster.start(node)
            cluster.run(cluster.period_ms)
        self._split()
        cluster.run(cluster.period_ms)
