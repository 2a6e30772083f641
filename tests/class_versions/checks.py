"""The comparison of the outcomes that callers have seen with the final state of one instance."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import inf
from typing import Any

from tests.class_versions.versions import REJECTED_AMOUNT, Receipt, Version


@dataclass
class Call:
    """A call of `Ledger.record`. Until `ended` is set, its outcome is unknown."""

    name: str
    amount: int
    tip: int
    kind: str
    padding: int
    began: float
    ended: float = inf
    receipt: Receipt | None = None  # None: failed, refused or unknown
    failed_index: int | None = None  # the `index` that the command saw before it raised


def check_instance(calls: Sequence[Call], state: dict[str, Any], versions: Sequence[Version]) -> None:
    """Assert that `state`, a decoded result of `Ledger.dump`, is the outcome of `calls`."""
    by_name, entries = {call.name: call for call in calls}, state["entries"]
    receipts = [Receipt(*entry["receipt"]) for entry in entries]
    stored = {receipt.call: receipt for receipt in receipts}
    assert state["order"] == [*stored], f"a call took effect twice, or in part: {state['order']} and {[*stored]}"
    for call in calls:
        assert call.ended == inf or stored.get(call.name) == call.receipt, f"{call} left {stored.get(call.name)}"
    for receipt, entry in zip(receipts, entries, strict=True):
        call, version = by_name[receipt.call], versions[receipt.version]
        assert (receipt.amount, receipt.tip, entry["kind"]) == (call.amount, call.tip, call.kind), f"{call}: {entry}"
        assert receipt.amount != REJECTED_AMOUNT and not version.is_broken, f"a failed command left {entry}"  # noqa: PT018
        assert entry["note"] == (call.name if version.has_note else ""), f"a field was lost: {entry}"
        assert entry["successors"] == (entry is not entries[-1]), f"a change was lost or repeated: {entry}"
    latest_begin = 0.0
    for earlier, later in pairwise(receipts):
        assert (earlier.after, earlier.index < later.index) == (later.before, True), f"{later} follows {earlier}"
        latest_begin = max(latest_begin, by_name[earlier.call].began)
        assert by_name[later.call].ended >= latest_begin, f"{later} follows a call that began after its end"
    if not receipts:
        return
    indexes = [each.index for each in receipts] + [
        call.failed_index for call in calls if call.failed_index is not None and call.failed_index > receipts[0].index
    ]
    assert len(indexes) == len({*indexes}), f"commands share an index: {sorted(indexes)}"
    assert state["balance"] == receipts[-1].after, f"the balance is {state['balance']} after {receipts[-1]}"
    assert state["bonus"] == sum(versions[each.version].has_bonus for each in receipts), "an attribute was lost"
    paddings = ["", *[each.token * count for each in receipts if (count := by_name[each.call].padding)]]
    assert state["padding"] == paddings[-1], "the large value isn't the one that was written last"
