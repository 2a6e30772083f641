"""Saving a failed run to a file, and replaying it."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from aegis_replication import __version__
from aegis_replication.errors import UNDECODABLE, IncompatibleVersion, InvalidArgument
from aegis_replication.simulation.report import Report, Violation
from aegis_replication.simulation.run import run_seed
from aegis_replication.simulation.scenarios import select

RECORDING_FORMAT = 1
_RECORDING_BYTES_MAX = 16 * 1024 * 1024


class Recording(msgspec.Struct, frozen=True):
    """The arguments that reproduce a failed run, and the violation that the run found."""

    format: int
    version: str
    seed: int
    mutant: str | None
    violation: Violation
    machine: str | None = None
    shards: int = 0
    transactions: bool = False
    crdt: bool = False
    scenario: str | None = None  # None in files of earlier versions, where the fields above select the scenario


def save_recording(path: str | Path, report: Report) -> Recording:
    """Write the first failure of `report` to a JSON file for `replay`."""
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
        scenario=report.scenario,
    )
    Path(path).write_bytes(msgspec.json.format(msgspec.json.encode(recording), indent=2) + b"\n")
    return recording


def load_recording(path: str | Path) -> Recording:
    """Read a recording. Raises InvalidArgument for any other file, and IncompatibleVersion for a newer format."""
    try:
        with Path(path).open("rb") as file:
            raw = file.read(_RECORDING_BYTES_MAX)  # a longer file fails to decode
        head = msgspec.json.decode(raw)
        if isinstance(head, dict) and head.get("format", RECORDING_FORMAT) != RECORDING_FORMAT:
            raise IncompatibleVersion(
                f"{path}: a recording of format {head['format']}; this release supports {RECORDING_FORMAT}"
            )
        return msgspec.json.decode(raw, type=Recording)
    except OSError as error:
        raise InvalidArgument(f"{path}: {error.strerror}: give a file written by `aegis simulate --record`") from None
    except UNDECODABLE as error:
        raise InvalidArgument(
            f"{path}: not a recording ({error}): give a file written by `aegis simulate --record`"
        ) from None


def replay(recording: Recording, *, last: int = 200, on_line: Callable[[str], Any] | None = None) -> Violation | None:
    """Repeat a recorded run, and return its violation, or None if the run now passes.

    `on_line` receives each line of the trace, starting `last` steps before the recorded violation.
    """
    options = select(
        recording.scenario,
        mutant=recording.mutant,
        machine=recording.machine,
        shards=recording.shards or None,
        transactions=recording.transactions and not recording.scenario,
        crdt=recording.crdt and not recording.scenario,
    )
    report = run_seed(recording.seed, options, on_line, from_step=max(0, recording.violation.step - last))
    return next(iter(report.failures), None)
