"""How is a failed run kept, and seen once more?"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from aegis_replication import __version__
from aegis_replication.errors import UNDECODABLE, IncompatibleVersion, InvalidArgument, InvariantBroken
from aegis_replication.simulation.run import Report, Violation, make_play, mutated, violation_of

RECORDING_FORMAT = 1
_RECORDING_BYTES_MAX = 16 * 1024 * 1024


class Recording(msgspec.Struct, frozen=True):
    """A failed run, as a file holds it: enough to play it again, and what was found then."""

    format: int
    version: str
    seed: int
    mutant: str | None
    violation: Violation
    machine: str | None = None
    shards: int = 0
    transactions: bool = False
    crdt: bool = False


def save_recording(path: str | Path, report: Report) -> Recording:
    """Write the first failure of `report` to a file (JSON) that `replay` plays again."""
    if not report.failures:
        raise InvalidArgument("nothing failed: there is no run to record")
    first = report.failures[0]
    recording = Recording(
        RECORDING_FORMAT,
        __version__,
        first.seed,
        report.mutant,
        first,
        report.machine,
        report.shards,
        report.transactions is not None,
        crdt=report.crdt,
    )
    Path(path).write_bytes(msgspec.json.format(msgspec.json.encode(recording), indent=2) + b"\n")
    return recording


def load_recording(path: str | Path) -> Recording:
    """A recording. Raises InvalidArgument for anything else, IncompatibleVersion for one of a newer program."""
    try:
        with Path(path).open("rb") as file:
            raw = file.read(_RECORDING_BYTES_MAX)  # a longer file fails to decode
        head = msgspec.json.decode(raw)
        if isinstance(head, dict) and head.get("format", RECORDING_FORMAT) != RECORDING_FORMAT:
            raise IncompatibleVersion(
                f"{path}: a recording of format {head['format']}; this program knows {RECORDING_FORMAT}"
            )
        return msgspec.json.decode(raw, type=Recording)
    except OSError as error:
        raise InvalidArgument(f"{path}: {error.strerror}: give a file that `aegis simulate` wrote") from None
    except UNDECODABLE as error:
        raise InvalidArgument(f"{path}: not a recording ({error}): give a file that `aegis simulate` wrote") from None


def replay(recording: Recording, *, last: int = 200, on_line: Callable[[str], Any] | None = None) -> Violation | None:
    """Play a recorded run again, up to the step where it broke; the violation found now, or None.

    `on_line` gets the story as it happens: what the last `last` steps did, line by line.
    """
    with mutated(recording.mutant):
        play = make_play(
            recording.seed, recording.machine, recording.shards, recording.transactions, crdt=recording.crdt
        )
        if on_line is not None:
            play.cluster.trace.tell(on_line, from_step=max(0, recording.violation.step - last))
        try:
            play.to_the_end()
        except InvariantBroken as broken:
            return violation_of(play.cluster, broken)
    return None
