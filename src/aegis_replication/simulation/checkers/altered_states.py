"""Checks how a group treats states that a fault has altered: its verdicts, fences, copies and replacements.

An altered state has one more key, whose value is its *mark*. No result depends on it, and snapshots carry it along.
"""

from collections import Counter
from dataclasses import dataclass
from typing import Any, Final

from aegis_replication._base.ids import GroupId, LogIndex, NodeId
from aegis_replication._core.protocol import wire
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.replica import Replica
from aegis_replication.errors import InvariantBroken
from aegis_replication.log import LogWrite
from aegis_replication.log.stored import Verdict
from aegis_replication.simulation.operator import FIRST_OPERATOR
from aegis_replication.storage.backup_file import BackupReader
from aegis_replication.storage.outvoted import OUTVOTED

ALTERED_KEY: Final = b"altered"
RIGHT: Final = b""
"""The mark of a state that isn't altered."""


def mark_of(sessions: Any) -> bytes:
    """Return the mark of a key-value machine with sessions."""
    item = sessions.inner.store.get(ALTERED_KEY)
    return RIGHT if item is None else bytes(item[0])


@dataclass
class _Seen:
    """The state of one process's replica after its last turn."""

    replica: Replica
    verdict: Verdict | None
    mark: bytes | None = None  # None while the state isn't usable
    was_fenced: bool = False  # when its last effects were carried out
    had_verdict: bool = False  # likewise
    verdict_write: int = 0  # the number of a write that must have stored the verdict


class AlteredStateChecker:
    """Watches one group from the first alteration on. Its members must not change, except by joining."""

    def __init__(self, group: GroupId, hosts: dict[NodeId, Any]) -> None:
        self._group, self._hosts = group, hosts
        self._seen: dict[NodeId, _Seen] = {}
        self.marks: dict[NodeId, bytes] = {}  # of the last usable state of each node
        self._spans: dict[tuple[NodeId, bytes], tuple[LogIndex, LogIndex]] = {}  # in which a node has had a mark
        self._stored_verdicts: set[NodeId] = set()
        self._suspects: set[NodeId] = set()  # the nodes that were altered, or named beside one that was
        self._engine_copies: dict[NodeId, set[bytes]] = {}
        self.has_choice = False  # whether the operator has chosen a copy
        self.has_spread = False  # whether several nodes have had the same wrong state
        self.may_end_wrong = False  # whether those have been a majority, or no voter has had the right one

    def _broken(self, invariant: str, detail: str) -> InvariantBroken:
        return InvariantBroken(invariant, f"group {self._group}: {detail}; the marks are {self.marks}")

    def _holders(self, mark: bytes) -> set[NodeId]:
        """Return the nodes that have ever had `mark`."""
        return {node for node, each in self._spans if each == mark}

    def has_majority(self, members: frozenset[NodeId]) -> bool:
        """Return whether most of `members` have the same state."""
        return 2 * max(Counter(self.marks.get(node, RIGHT) for node in members).values()) > len(members)

    def may_name(self, nodes: tuple[NodeId, ...]) -> bool:
        """Return whether a comparison may say that `nodes` differ. Without a majority, it names right ones too."""
        is_possible = self.has_spread or not self._suspects.isdisjoint(nodes)
        self._suspects.update(nodes)
        return is_possible

    def forget(self, node: NodeId) -> None:
        """Note that the disk of `node` is another one now."""
        self._suspects.discard(node)
        self._stored_verdicts.discard(node)

    def on_turn(self, node: NodeId, replica: Replica) -> None:
        """Check what a turn has done to the verdict and the state of a replica."""
        verdict, status = replica.replacement.verdict, replica.commands.status
        seen = self._seen.get(node)
        if seen is None or seen.replica is not replica:
            seen = self._seen[node] = _Seen(replica, verdict)
            if verdict is None and node in self._stored_verdicts:
                raise self._broken("a verdict outlasts a restart", f"{node} has started without its verdict")
        before, seen.verdict = seen.verdict, verdict
        if verdict is not None and verdict.is_outvoted and not (before and before.is_outvoted):
            self._check_outvoted(node, verdict.index, replica.raft.configuration.members)
        if status.is_usable:
            self._note_mark(seen, mark_of(replica.machine.inner))  # type: ignore[attr-defined]
        elif replica.commands.tasks is None:  # an engine keeps its copy later
            self._check_replaced(seen)
        if verdict is None and before is not None:
            self._stored_verdicts.discard(node)
            seen.verdict_write, seen.had_verdict = 0, False
            if seen.mark and not self.has_spread:
                raise self._broken("no alarm ends by itself", f"{node} drops {before}, and still differs")

    def _note_mark(self, seen: _Seen, mark: bytes) -> None:
        node, applied = seen.replica.node, seen.replica.applied
        seen.mark = self.marks[node] = mark
        first, last = self._spans.get((node, mark), (applied if mark else 0, applied))
        self._spans[node, mark] = min(first, applied), max(last, applied)
        if mark:
            self._suspects.add(node)
            configuration, holders = seen.replica.raft.configuration, len(self._holders(mark))
            self.has_spread |= holders > 1
            self.may_end_wrong |= 2 * holders > len(configuration.members)
            self.may_end_wrong |= all(map(self.marks.get, configuration.voters))

    def _check_outvoted(self, node: NodeId, index: LogIndex, members: frozenset[NodeId]) -> None:
        """Check that a majority has had another state than `node` after entry `index`, or the operator has chosen."""
        held = [key for key, (first, last) in self._spans.items() if first <= index <= last]
        votes = Counter(mark for holder, mark in held if holder != node)
        own = {mark for holder, mark in held if holder == node}
        if not (self.has_choice or any(2 * count > len(members) and own - {mark} for mark, count in votes.items())):
            detail = f"{node} takes itself as outvoted at entry {index}, where the states were {held}"
            raise self._broken("only a majority or a choice replaces a state", detail)

    # --- copies ---

    def on_engine_replaced(self, node: NodeId, kept_mark: bytes | None) -> None:
        """Note that an engine replaces its files, and which state it has set aside, if any."""
        if kept_mark is not None:
            self._engine_copies.setdefault(node, set()).add(kept_mark)
        if (seen := self._seen.get(node)) is not None:
            self._check_replaced(seen)

    def _check_replaced(self, seen: _Seen) -> None:
        """Check that a replica which gives up a disputed state has a copy, and that a right one remains somewhere."""
        node, verdict, mark, seen.mark = seen.replica.node, seen.verdict, seen.mark, None
        if mark is None or verdict is None or verdict.is_replaced:
            return
        if verdict.is_outvoted and not self._copies(node):
            raise self._broken("an outvoted state is kept", f"{node} gives up its state without a copy")
        is_last = mark == RIGHT and all(each for other, each in self.marks.items() if other != node)
        if is_last and not any(RIGHT in self._copies(each) for each in self._hosts):
            raise self._broken("the only right copy is never lost", f"{node} gives it up with {verdict}")

    def _copies(self, node: NodeId) -> set[bytes]:
        """Return the marks of the copies that `node` keeps. That of a file is only told from RIGHT."""
        host, marks = self._hosts[node], {*self._engine_copies.get(node, ())}
        directory = host.storage.snapshots.path
        files = host.disk.copy()  # so that reading leaves the run as it is
        for name in files.list(directory):
            if name.startswith(OUTVOTED):
                with BackupReader(f"{directory}/{name}", files=files) as reader:
                    marks.add(ALTERED_KEY if ALTERED_KEY in b"".join(reader.pieces()) else RIGHT)
        return marks

    # --- effects ---

    def on_effects(self, node: NodeId, effects: Effects) -> None:
        """Check that a replica which was fenced throughout a turn has answered no client. Needs a sole group."""
        if (seen := self._seen.get(node)) is None:
            return
        verdict = seen.verdict
        is_fenced = verdict is not None and (verdict.is_outvoted or not seen.replica.raft.is_leader)
        for connection, packet in effects.replies if is_fenced and seen.was_fenced else ():
            if connection < FIRST_OPERATOR and wire.decode_reply(packet[4:])[1] == wire.OK:
                detail = f"{node} answers client {connection} as {seen.replica.raft.role} with {verdict}"
                raise self._broken("a replica that differs answers no client", detail)
        if seen.had_verdict and effects.writes and not seen.verdict_write:
            seen.verdict_write = effects.writes[0].number
        seen.was_fenced, seen.had_verdict = is_fenced, verdict is not None

    def on_durable(self, node: NodeId, write: LogWrite) -> None:
        """Note that a write is durable, and with it any verdict that is older."""
        if (seen := self._seen.get(node)) is not None and write.number == seen.verdict_write:
            self._stored_verdicts.add(node)
