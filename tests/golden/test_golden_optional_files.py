"""The optional files of a data directory keep their meaning: `initial-values`, `clocks`, and those in `store`."""

import json
import shutil
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import aegis_replication as aegis
from aegis_replication._base import clock
from aegis_replication._core.replica.downtime import Reading
from aegis_replication._server.node.clock_file import load_downtime, save_downtime
from aegis_replication.storage._disk_store.flush_mark import read_flush_mark, write_flush_mark
from aegis_replication.storage.base import Identity
from aegis_replication.storage.directory import DirectoryStorage
from tests.support.disk_extra import import_or_skip

GOLDEN = Path(__file__).parent


@dataclass(frozen=True)
class Plan:
    name: str
    seats: int


def account_with(first_balance):
    class Account(aegis.StateMachine):
        balance: int
        plan: Plan
        limits: dict[str, float]

        def __init__(self) -> None:
            self.balance, self.plan, self.limits = first_balance, Plan("free", 1), {"day": 1.5, "week": 7.0}

        @aegis.command
        def deposit(self, amount: int) -> int:
            self.balance += amount
            return self.balance

    return Account


async def test_golden_initial_values_match_the_same_class_and_report_another_value(tmp_path, caplog):
    async with aegis.open(tmp_path, machines=[account_with(10)]):
        file = tmp_path / "initial-values"
    ((incarnation, digests),) = json.loads(file.read_text()).items()
    (golden,) = json.loads((GOLDEN / "initial-values-1.json").read_text()).values()

    file.write_text(json.dumps({incarnation: golden}))

    assert digests == golden | {
        "names of Account.plan": [2, 0],
        "name of Account.plan.name": [0, 0],
        "name of Account.plan.seats": [0, 0],
        "positions of Account.deposit": [1, 0],
        "position of Account.deposit.amount": [0, 0],
    }
    async with aegis.open(tmp_path, machines=[account_with(11)]):
        assert "initial value of Account.balance differs" in caplog.text


def test_golden_clocks_are_read_and_written_unchanged(tmp_path, monkeypatch):
    monkeypatch.setattr(clock, "boot_id", lambda: "a boot")
    with closing(DirectoryStorage.open(tmp_path, Identity("aegis", "n1", 1))) as storage:
        file = Path(shutil.copy(GOLDEN / "clocks-1.json", tmp_path / "clocks"))

        downtime = load_downtime(storage, 0, has_remote_clients=True)
        file.unlink()
        save_downtime(storage, downtime)

    assert downtime.readings == {
        2: Reading(term=4, at_ms=2500.5, stamp_ms=1_700_000_000_000, lease_ms=16954.0),
        3: Reading(term=5, at_ms=2501.0, stamp_ms=1_700_000_000_001, lease_ms=None),
    }
    assert file.read_bytes() == (GOLDEN / "clocks-1.json").read_bytes()


def test_golden_garbage_file_decodes_to_expected_ranges(tmp_path):
    shutil.copy(GOLDEN / "garbage-1", tmp_path / "garbage")

    reclaimer = import_or_skip("reclaiming").Reclaimer(None, str(tmp_path))

    assert reclaimer._garbage == [(b"\1jobs/0", b"\1jobs/9", 3_000_000), (b"\1k", b"\1k", 65_536)]
    assert reclaimer.is_due


def test_golden_flush_mark_is_read_and_written_unchanged(tmp_path):
    golden, file = (GOLDEN / "flushed-1").read_bytes(), tmp_path / "flushed"

    write_flush_mark(str(tmp_path), 2)

    assert file.read_bytes() == golden
    assert read_flush_mark(str(tmp_path)) == 2
