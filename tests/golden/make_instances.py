"""Write the golden effects, calls and snapshots of instances. Run it once per format, and never change its output.

python -m tests.golden.make_instances tests/golden/instances-9.json
"""

import enum
import json
import sys
from pathlib import Path
from typing import Any

import aegis_replication as aegis
from aegis_replication._classes.api import call, method_of
from aegis_replication._keys.instances.messages import CallInstance, EffectPart, SoleCall, SoleEffectPart
from aegis_replication.state_machine.commands import encode_query
from tests.support.instance_lab import Account, EffectLab, EffectNode, apply_command, in_parts


class Stage(enum.Enum):
    OPEN = 1
    PAID = 2


class Shop(aegis.StateMachine):
    stages: dict[str, Stage] = {}  # noqa: RUF012
    journal: str = "." * 300

    @aegis.command
    def set_stage(self, order: str, stage: Stage | None = Stage.OPEN) -> int:
        if stage is None:
            del self.stages[order]
        else:
            self.stages[order] = stage
        self.journal += order
        return len(self.stages)

    @aegis.query
    def contents(self) -> tuple[dict[str, Stage], str]:
        return self.stages, self.journal


CALLS = [("a",), ("a", None), ("unknown", None), ("b", Stage.PAID)]


def main(path: Path) -> None:
    lab, node = EffectLab(Account, Shop), EffectNode(Shop)
    effects, sole_effects = list[Any](), list[Any]()

    def log(machine: Any, commands: list[Any], *added: Any) -> None:
        for command in added:
            apply_command(machine, command)
            commands.append(command)

    log(lab.machine, effects, lab.effect(b"ada", Account.deposit, 5, now_ms=7))
    for arguments in CALLS:
        log(lab.machine, effects, lab.effect(b"shop", Shop.set_stage, *arguments, now_ms=7))
        log(node.machine, sole_effects, node.effect(Shop.set_stage, *arguments, at_ms=7))
    *first_parts, last_part = in_parts(lab.effect(b"shop", Shop.set_stage, "c", now_ms=7), EffectPart)
    log(lab.machine, effects, *first_parts)
    log(node.machine, sole_effects, *in_parts(node.effect(Shop.set_stage, "c", at_ms=7), SoleEffectPart))
    named = encode_query(method_of(Shop.set_stage).by_name(call(Shop.set_stage, "a", Stage.PAID), 1, {"stage"}))
    golden = {
        "effects": map(encode_query, effects),
        "snapshot": lab.freeze(),
        "last part": [encode_query(last_part)],
        "sole effects": map(encode_query, sole_effects),
        "sole snapshot": node.machine.freeze(),
        "named call": [encode_query(CallInstance("Shop", b"shop", named))],
        "sole call": [encode_query(SoleCall(named))],
    }
    as_text = {name: [piece.hex() for piece in pieces] for name, pieces in golden.items()}
    path.write_text(json.dumps(as_text, indent=2) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
