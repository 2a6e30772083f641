"""Tests of fault plans: a seed determines the faults, and every requested kind occurs."""

import asyncio
from pathlib import Path
from random import Random

import pytest

from aegis_replication._tools.verify.plan import KINDS, PARTITION_VARIANTS, Fault, draw_faults
from aegis_replication._tools.verify.run import VerifyPlan, parse_fault_kinds, verify
from aegis_replication.errors import InvalidArgument
from tests.support import variants


def drawn(seed: int, *kinds: str, seconds: float = 60.0, nodes: int = 3) -> tuple[Fault, ...]:
    return draw_faults(Random(seed), kinds or KINDS, seconds=seconds, nodes=nodes, election_timeout_s=0.3)


def test_seed_determines_the_fault_schedule() -> None:
    assert drawn(1) == drawn(1)
    assert drawn(1) != drawn(2)


@variants.quick("7")
@pytest.mark.parametrize("seed", range(20))
def test_one_minute_plan_contains_every_fault_kind(seed: int) -> None:
    faults = drawn(seed)

    assert {fault.kind for fault in faults} == set(KINDS), f"seed {seed}"
    assert [fault.at_s for fault in faults] == sorted(fault.at_s for fault in faults)
    assert all(0 < fault.at_s < 60 and fault.victim != fault.other for fault in faults), f"seed {seed}"


def test_pauses_last_one_to_twenty_election_timeouts() -> None:
    lengths = [fault.lasts_s for fault in drawn(3, "pause", seconds=2000.0)]

    assert 0.3 <= min(lengths) < 0.5
    assert 4.0 < max(lengths) <= 6.0


def test_every_partition_variant_is_generated() -> None:
    assert {fault.how for fault in drawn(4, "partition", seconds=500.0)} == set(PARTITION_VARIANTS)


@pytest.mark.parametrize(("other", "kills"), [("kill", {"one", "all"}), ("pause", {""})])
def test_shards_are_enabled_once_and_with_kills_only_if_requested(other: str, kills: set[str]) -> None:
    plans = [drawn(seed, other, "enable-shards") for seed in range(20)]

    enabling = [fault for faults in plans for fault in faults if fault.kind == "enable-shards"]
    assert [fault.at_s for fault in enabling] == [20.0] * len(plans)
    assert {fault.how for fault in enabling} == kills
    assert all(list(faults) == sorted(faults, key=lambda fault: fault.at_s) for faults in plans)


def test_enabling_shards_requires_their_number(tmp_path: Path) -> None:
    with pytest.raises(InvalidArgument, match="enable-shards: give the number of shards"):
        asyncio.run(verify(VerifyPlan(faults=("enable-shards",)), tmp_path, lambda _: None))


def test_membership_and_wipe_faults_are_rejected_for_two_nodes(tmp_path: Path) -> None:
    with pytest.raises(InvalidArgument, match="members,wiped-disk: 2 nodes are too few"):
        asyncio.run(verify(VerifyPlan(nodes=2, faults=("members", "kill", "wiped-disk")), tmp_path, lambda _: None))


def test_fault_list_can_be_empty_all_or_comma_separated() -> None:
    assert drawn(1, "kill", seconds=0.5) == ()
    assert parse_fault_kinds("none") == ()
    assert parse_fault_kinds("all") == KINDS
    assert parse_fault_kinds("kill, pause,kill") == ("kill", "pause")


def test_unknown_fault_kind_error_lists_valid_kinds() -> None:
    with pytest.raises(InvalidArgument, match=f"meteor.*{', '.join(KINDS)}"):
        drawn(1, "meteor")
