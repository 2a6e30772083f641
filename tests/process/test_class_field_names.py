"""Non-ASCII field names of a replicated class, in a process that has never encoded them."""

import subprocess
import sys

PROGRAM = """
import sys
from dataclasses import dataclass
from aegis_replication import sync

@dataclass
class Account:
    gebühr: int = 0

@dataclass
class Charge:
    größe: int = 0

@dataclass
class Receipt:
    año: int = 0

class Bank(sync.StateMachine):
    accounts: dict[str, Account] = {}

    @sync.command
    def charge(self, charge: Charge) -> Receipt:
        account = self.accounts.setdefault("ada", Account())
        account.gebühr += charge.größe
        return {"AÑO".lower(): account.gebühr}

# Computed keys are other string objects than the fields' names, as are the keys from another process.
with sync.open(sys.argv[1], machines=[Bank], timeout=60) as db:
    print(db.machine(Bank).charge({"Größe".lower(): 100}).año)
"""


def test_state_arguments_and_results_keep_their_non_ascii_fields(tmp_path):
    (program := tmp_path / "bank.py").write_text(PROGRAM, encoding="utf-8")

    printed = [subprocess.check_output([sys.executable, program, tmp_path / "data"], timeout=120) for _ in range(2)]

    assert list(map(int, printed)) == [100, 200]
