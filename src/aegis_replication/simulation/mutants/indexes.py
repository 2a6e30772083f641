"""Mutants of the marks and seals of secondary indexes, and of the announcements that unseal them."""

from collections.abc import Iterable
from typing import Any

from msgspec.structs import replace

from aegis_replication._core.assembly import resolver
from aegis_replication._core.transactions.commands import Prepare
from aegis_replication._core.transactions.participant import Participant
from aegis_replication._keys import machine as key_value
from aegis_replication._keys.indexes.marks import IndexMarks, Registration
from aegis_replication.simulation.mutants.mutant import MutantGroup, around, instead, replaced
from aegis_replication.state_machine import index_commands
from aegis_replication.state_machine.base import Steps
from aegis_replication.state_machine.index_commands import (
    SEALED,
    ClearMarks,
    IndexGuard,
    SealIndex,
    SealWithMarks,
    UnsealIndex,
    state_of,
)

bugs = MutantGroup(shards=3, scenario="indexes")


def _without_marks(indexes: Iterable[Registration]) -> list[Registration]:
    """Return copies of `indexes` in which no key is marked."""
    return [each.select(lambda key: False) for each in indexes]


# --- marks ---


@bugs.around(Registration, "clear")
def newer_marks_cleared(clear: Any, index: Registration, command: ClearMarks, revision: int) -> None:
    """ClearMarks removes marks that are newer than its sequence."""
    clear(index, replace(command, sequence=2**62), revision)


@bugs.around(IndexMarks, "split")
def split_drops_marks(split: Any, marks: IndexMarks, cut: Any) -> Any:
    """A split forgets the marked keys."""
    return split(IndexMarks(_without_marks(marks), marks.sequence), cut)


@bugs.around(IndexMarks, "absorb")
def merge_drops_marks(absorb: Any, marks: IndexMarks, donor: IndexMarks) -> None:
    """A merge forgets the donor's marked keys."""
    absorb(marks, IndexMarks(_without_marks(donor), donor.sequence))


@bugs.around(IndexMarks, "restore")
def snapshot_drops_marks(restore: Any, first: bytes, stream: Any) -> Any:
    """A replica that loads a snapshot forgets the marked keys."""
    marks, following = yield from restore.__func__(IndexMarks, first, stream)
    return IndexMarks(_without_marks(marks), marks.sequence), following


# --- seals ---

bugs.add(
    "sealed_despite_marks",
    "SealIndex succeeds in a shard that has marks",
    instead(Registration, "may_seal", lambda index, now_ms, sequence: not index.unsealing),
)
bugs.add(
    "seal_locks_no_records",
    "records can be written between the check of a SealIndex and its commit",
    instead(SealIndex, "footprint", index_commands._writes_marks),
)
bugs.add(
    "flag_leaves_seal_with_marks",
    "FlagStatus leaves the seal of an index that has marks",
    instead(key_value, "has_seal", lambda status: state_of(status) == SEALED),
)


@bugs.around(Participant, "_prepare")
def prepare_ignores_seal(prepare: Any, state: Participant, command: Prepare) -> Steps:
    """A sealed shard prepares a bypassing write."""
    with replaced(state, "_unseal", lambda indexes: None):
        return (yield from prepare(state, command))


@bugs.around(IndexMarks, "_apply")
def marks_prevent_seal(apply: Any, marks: IndexMarks, operation: IndexGuard, revision: int, now_ms: int) -> None:
    """SealWithMarks succeeds, but leaves the shard unsealed."""
    if not isinstance(operation, SealWithMarks):
        apply(marks, operation, revision, now_ms)


@bugs.around(Registration, "select")
def split_drops_seal(select: Any, index: Registration, *wanted: Any) -> Any:
    """Both shards are unsealed after a split."""
    return replace(select(index, *wanted), is_sealed=False)


@bugs.around(IndexMarks, "absorb")
def merge_drops_seal(absorb: Any, marks: IndexMarks, donor: IndexMarks) -> None:
    """A shard is unsealed after a merge."""
    absorb(marks, donor)
    for index in marks:
        index.is_sealed = False


# --- announcements ---

bugs.add(
    "never_announced", "no leader announces a bypassing write", instead(resolver, "announcements_of", lambda *_: ())
)
bugs.add(
    "unsealed_without_flags",
    "a shard unseals although no status key was flagged",
    around(
        resolver, "announcements_of", lambda original, *given: [replace(each, keys=()) for each in original(*given)]
    ),
)


@bugs.around(IndexMarks, "_apply")
def stale_unseal_accepted(apply: Any, marks: IndexMarks, operation: IndexGuard, revision: int, now_ms: int) -> None:
    """A late UnsealIndex unseals a shard that has been sealed again."""
    if isinstance(operation, UnsealIndex) and (index := marks.get(operation.prefix, operation.name)):
        marks.unseal(index, now_ms)
    else:
        apply(marks, operation, revision, now_ms)
