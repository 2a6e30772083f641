"""A client that sends commands which may raise, and checks their refusals."""

from msgspec import json, msgpack

from aegis_replication._core.protocol import wire
from aegis_replication.errors import InvariantBroken
from aegis_replication.simulation._engine_dry_runs.cluster import IDLE_MS, AppendIf
from aegis_replication.simulation._engine_splits.client import SplitClient
from aegis_replication.simulation._engine_splits.history import KEYS
from aegis_replication.simulation.shards.transaction_clients import Script
from aegis_replication.simulation.workload import Pending


class DryRunClient(SplitClient):
    """A SplitClient with two further scripts."""

    _fallible: tuple[AppendIf, dict[str, int]] | None = None  # the running call, and the lengths at its start

    def gamble(self) -> Script:
        """Send a command that may raise. It uses few keys, so that the commands of one entry depend on each other."""
        return self.append_if(self._random.choice((KEYS[0], KEYS[-1])), self._random.randrange(2))

    def gamble_late(self) -> Script:
        """Send such a command at about the time when the session expires."""
        yield IDLE_MS * self._random.uniform(0.8, 1.2)
        yield from self.gamble()

    def append_if(self, key: str, parity: int) -> Script:
        """Write one key if the length of its row has this parity."""
        command = AppendIf(key, self._history.new_call([key], is_atomic=True), parity)
        self._fallible = command, self._history.lengths([key])
        yield from self.call(command, [key])
        self._fallible = None

    def receive(self, packet: bytes) -> None:
        """Take a reply, which may be the refusal of a dry run."""
        number, status, body = wire.decode_reply(packet[4:])
        if (waiting := self.pending.get(number)) is not None:
            self._cluster.faults["session_expired"] += status == wire.SESSION_EXPIRED
            row = status == wire.INVALID and msgpack.decode(body).partition("ValueError: ")[2]
            if row and self._fallible:
                self._on_refused(waiting, json.decode(row, type=tuple[int, ...]), *self._fallible)
                return
        super().receive(packet)

    def _on_refused(self, waiting: Pending, row: tuple[int, ...], command: AppendIf, lengths: dict[str, int]) -> None:
        """Check a refusal as a read of the row that its handler saw."""
        who = f"the refusal of {command} of {self.name}"
        if len(row) % 2 == command.parity or len(row) < lengths[command.key] or command.call in row:
            raise InvariantBroken("no refusal is wrong", f"{who} rests on {row}, after the lengths {lengths}")
        self._history.on_read({command.key: row}, lengths, who)
        if waiting.open_attempts == 1:
            self._history.on_aborted(command.call)
        self._cluster.faults["command_refused"] += 1
        self._give_up(waiting)
