"""What a bank's tellers know of their transfers, and the invariants of every consistent view of the accounts."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from tests.lifecycle.engines import Statement
from tests.lifecycle.loss import Loss
from tests.lifecycle.record import Invariant, Record

CONSERVED = Invariant("a balance is the sum of its transfers")
ONCE = Invariant("a write is applied once")
ATOMIC = Invariant("a transfer is atomic")
TRUE_OUTCOME = Invariant("a reported outcome is true")

View = Mapping[str, Statement]
"""All accounts as of one moment."""


@dataclass
class Transfer:
    number: int
    amounts: dict[str, int]  # by account
    keys: list[str]  # one in each shard that takes part
    cluster: int
    expected: dict[str, int] = field(default_factory=dict)  # how often each account has it, as far as that is known
    known_at: int = 0  # the position from which `expected` holds
    is_audited: bool = False  # whether a view has shown it, so that no shard merely has it prepared
    # What the manual allows after a loss.
    may_vanish: bool = False
    may_return: bool = False
    may_tear: bool = False


class Books:
    def __init__(self, record: Record) -> None:
        self.transfers: list[Transfer] = []
        self._record, self._cluster = record, 0

    def begin(self, amounts: dict[str, int], keys: list[str]) -> Transfer:
        """Return a new transfer, whose outcome is unknown."""
        self.transfers.append(transfer := Transfer(len(self.transfers), amounts, keys, self._cluster))
        return transfer

    def end(self, transfer: Transfer, *, is_applied: bool, is_settled: bool = False) -> None:
        """Note what a call, or its `settle`, has reported. The answer of a lost cluster may no longer hold."""
        if transfer.may_vanish if is_applied else transfer.may_return and is_settled:
            return
        if not transfer.expected:
            self._expect(transfer, dict.fromkeys(transfer.amounts, int(is_applied)))
        elif {*transfer.expected.values()} != {is_applied}:
            self._record.violate(TRUE_OUTCOME, f"an earlier view contradicts {is_applied=} of {transfer}")

    def lose(self, loss: Loss) -> None:
        """Begin another cluster, and expect only what the manual promises of it."""
        self._cluster += 1
        for each in self.transfers:
            doubtful = [key for key in each.keys if loss.state_of(key) != "complete"]
            is_kept = each.expected and all(each.known_at < loss.kept_before(key) for key in doubtful)
            has_failed = each.expected and not any(each.expected.values())
            if is_kept or not doubtful or (has_failed and loss.is_restore):
                continue
            each.expected = {
                key: count for key, count in each.expected.items() if each.is_audited and key not in doubtful
            }
            each.may_vanish = True
            each.may_return |= not loss.is_restore
            each.may_tear |= not loss.is_one_moment

    def audit(self, view: View, began: int, source: str) -> None:
        """Check a view as of a moment after the position `began`, and learn from it."""
        for each in self.transfers:
            found = {account: view[account].counts.get(each.number, 0) for account in each.amounts}
            if invariant := _violated_by(found, each, began):
                self._record.violate(invariant, f"{source} has {found} of {each}")
            self._learn(each, found)
        for account, (balance, counts) in view.items():
            total = sum(self.transfers[number].amounts[account] * count for number, count in counts.items())
            if balance != total:
                self._record.violate(CONSERVED, f"in {source}, {account} has {balance}, not {total}")

    def _learn(self, transfer: Transfer, found: dict[str, int]) -> None:
        """Expect from now on what a view has shown, unless the transfer may still be under way."""
        if len(transfer.expected) < len(found) and (any(found.values()) or transfer.cluster < self._cluster):
            self._expect(transfer, found)
        transfer.is_audited |= any(found.values()) and found == transfer.expected

    def _expect(self, transfer: Transfer, counts: dict[str, int]) -> None:
        transfer.expected, transfer.known_at = counts, self._record.position()


def _violated_by(found: dict[str, int], transfer: Transfer, began: int) -> Invariant | None:
    """Return the invariant that a transfer's counts in a view violate, if there is one."""
    if max(found.values()) > 1:
        return ONCE
    if len({*found.values()}) > 1 and not transfer.may_tear:
        return ATOMIC
    for account, count in transfer.expected.items():
        if found[account] != count and (transfer.known_at < began or not count):
            return TRUE_OUTCOME
    return None
