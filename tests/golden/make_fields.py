"""Write a golden effect and snapshot that name the fields of a record. Run it once per format.

PYTHONPATH=RELEASE/src python -m tests.golden.make_fields tests/golden/instances-fields-1.json
"""

import json
import sys
from dataclasses import dataclass
from pathlib import Path

import aegis_replication as aegis
from aegis_replication.state_machine.commands import encode_query
from tests.support.instance_lab import EffectLab


@dataclass
class Member:
    name: str
    plan: str = "free"


class Club(aegis.StateMachine):
    members: list[Member] = []  # noqa: RUF012

    @aegis.command
    def join(self, name: str, plan: str) -> None:
        self.members.append(Member(name, plan))


def main(path: Path) -> None:
    lab = EffectLab(Club)
    effect = lab.effect(b"chess", Club.join, "ada", "paid")
    lab.apply(effect)
    golden = {"effect": encode_query(effect).hex(), "snapshot": [piece.hex() for piece in lab.freeze()]}
    path.write_text(json.dumps(golden, indent=2) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
