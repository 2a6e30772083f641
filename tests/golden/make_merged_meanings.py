"""Write a golden snapshot of a shard that has absorbed one with other numbers for an enum. Run it once per format.

PYTHONPATH=RELEASE/src python -m tests.golden.make_merged_meanings tests/golden/instances-merged-16.json
"""

import enum
import json
import sys
from pathlib import Path
from typing import Any

import aegis_replication as aegis
from aegis_replication.log.frames import FORMAT_MERGED_MEANINGS
from aegis_replication.state_machine.base import finish
from tests.support.instance_lab import EffectLab


def account(*members: str) -> Any:
    """Return a version of the class `Account`, whose enum numbers `members` in this order."""
    plan: Any = enum.Enum("Plan", members)

    class Account(aegis.StateMachine):
        plans: list[plan] = []  # noqa: RUF012

        @aegis.command
        def pay(self) -> None:
            self.plans.append(plan.paid)

    return Account


def shard(key: bytes, cls: Any) -> EffectLab:
    """Return a replica whose instance at `key` has stored the member `paid`."""
    lab = EffectLab(cls)
    lab.apply(lab.effect(key, cls.pay))
    return lab


def main(path: Path) -> None:
    receiver, donor = shard(b"ada", account("free", "paid")), shard(b"bob", account("paid", "free"))
    receiver.state.entry_format = FORMAT_MERGED_MEANINGS
    finish(receiver.instances.absorb(donor.instances))
    golden = {"snapshot": [piece.hex() for piece in receiver.freeze()]}
    path.write_text(json.dumps(golden, indent=2) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
