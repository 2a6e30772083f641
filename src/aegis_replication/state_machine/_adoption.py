"""The interface by which a leader checks the data of an SQLiteEngine against `shard_by`, and stores that."""

from typing import NamedTuple, Protocol

from aegis_replication._base.ids import Term
from aegis_replication.log.frames import FORMAT_CHECKED_RECORDINGS


class Tenure(NamedTuple):
    """A time in which every write passes the same checks. Findings from an earlier one prove nothing."""

    term: Term
    entry_format: int

    @property
    def can_store(self) -> bool:
        """Whether its entries can store a declaration, and have recordings that were checked as they were made."""
        return self.entry_format >= FORMAT_CHECKED_RECORDINGS


class Findings(NamedTuple):
    """The state of a leader's check. Every user may see its texts."""

    tenure: Tenure = Tenure(0, 0)
    is_due: bool = True  # whether another step has work to do
    obstacle: str = ""  # the faults, or the progress of the scan; "" if the data has passed
    is_stored: bool = False
    # For the comparison with other shards, once the data has passed: a hash of each shared table, and the lowest and
    # highest value of each column of generated ids.
    shared_hashes: tuple[tuple[str, int], ...] = ()
    id_ranges: tuple[tuple[str, int, int], ...] = ()
    scanned_rows: int = 0  # of an incomplete check. Equal findings would delay its next step


class Adopter(Protocol):
    """The engine's part. Only its writer calls the methods, and only on the leader."""

    findings: Findings  # replaced as a whole, because the event loop reads it
    rule_kinds: frozenset[str]  # of the CommandFailed that refuses a command for a rule

    def advance(self, tenure: Tenure, *, may_scan: bool) -> None:
        """Before a dry run: check a bounded part of the data, and update `findings`."""

    def store(self) -> None:
        """In a recording: store the declaration, if the data has passed."""
