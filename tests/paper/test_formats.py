"""Tests of format upgrades, which are configuration entries (Raft §6) and exclude nodes that lack support."""

from random import Random

import pytest
from msgspec.structs import replace

from aegis_replication._core.consensus.changes import AddLearner
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.configuration import Configuration, make_configuration
from aegis_replication._core.consensus.messages import AppendEntries, AppendReply, InstallSnapshot
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication.errors import ConfigError, IncompatibleVersion
from aegis_replication.log import (
    FORMAT_HIGHEST,
    FORMAT_PREVIOUS,
    NOTHING,
    EntryId,
    HardState,
    RecoveredGroup,
    SnapshotMeta,
)
from tests.support.raft_replicas import (
    COMMANDS,
    CONFIGURATION,
    GROUP,
    CheckedRaft,
    entry,
    leader,
    replica,
    replicating,
    settle,
    time_out,
)

OLD, NEW = PeerInfo(format_highest=FORMAT_PREVIOUS), PeerInfo()


def led(*, a: PeerInfo = NEW, b: PeerInfo = NEW, c: PeerInfo | None = NEW):
    """Return leader a of a, b and c, whose nodes have announced the given peer info."""
    raft = replicating(format=FORMAT_PREVIOUS)
    for node, told in (("a", a), ("b", b), ("c", c)):
        if told is not None:
            raft.on_introduction(node, told)
    return raft


def let_commit(raft) -> None:
    for _ in range(4):
        settle(raft)
        for peer in sorted(raft.configurations.members - {raft.node}):
            raft.step(peer, AppendReply(raft.term, 0, raft.log.last_index))
    settle(raft)


def beat(raft) -> None:
    time_out(raft)
    let_commit(raft)


def newer(format: int = FORMAT_HIGHEST) -> bytes:
    return make_configuration("abc", format=format).encode()


# --- upgrading the format ---------------------------------------------------------------------------------------------


def test_format_is_upgraded_once_all_members_support_it() -> None:
    raft = led(c=OLD)
    beat(raft)
    assert raft.configuration.format == FORMAT_PREVIOUS

    raft.on_introduction("c", NEW)
    beat(raft)

    assert raft.configuration.format == FORMAT_HIGHEST
    assert raft.log.get(raft.configuration_index).format == FORMAT_PREVIOUS, (
        "whoever doesn't know it can read that, and refuse"
    )


def test_format_upgrade_is_logged_only_once() -> None:
    raft = led()
    beat(raft)
    last_index = raft.log.last_index

    for _ in range(3):
        beat(raft)

    assert raft.log.last_index == last_index


@pytest.mark.parametrize("node", ["a", "b", "c"])
def test_one_outdated_member_blocks_format_upgrade(node: str) -> None:
    raft = led(**{node: OLD})

    for _ in range(3):
        beat(raft)

    assert raft.configuration.format == FORMAT_PREVIOUS


def test_one_disconnected_member_blocks_format_upgrade() -> None:
    """The member may return with its old version."""
    raft = led()
    raft.on_peer_disconnected("c")

    beat(raft)

    assert raft.configuration.format == FORMAT_PREVIOUS


def test_learner_blocks_format_upgrade_like_a_voter() -> None:
    raft = led(c=OLD)
    raft.propose_change(AddLearner("x"))
    let_commit(raft)
    raft.on_introduction("c", NEW)

    beat(raft)
    assert raft.configuration.format == FORMAT_PREVIOUS

    raft.on_introduction("x", NEW)
    beat(raft)
    assert raft.configuration.format == FORMAT_HIGHEST


def test_new_or_old_group_switches_to_the_previous_format_without_waiting_for_an_absent_member() -> None:
    raft = leader(format=1)
    raft.on_introduction("a", NEW)
    raft.on_introduction("b", NEW)

    let_commit(raft)

    assert (raft.log.get(raft.configuration_index).format, raft.configuration.format) == (1, FORMAT_PREVIOUS)


def test_peer_below_the_previous_format_is_refused_even_by_a_group_in_an_old_one() -> None:
    refusal = replica(format=1).configurations.member_refusal("b", PeerInfo(format_highest=FORMAT_PREVIOUS - 1))

    assert "stop all nodes and upgrade them all" in refusal.reason


def test_format_rises_only_to_highest_that_all_members_support() -> None:
    later = PeerInfo(format_highest=FORMAT_HIGHEST + 1)
    raft = led(a=NEW, b=later, c=later)

    for _ in range(3):
        beat(raft)

    assert raft.configuration.format == FORMAT_HIGHEST


def test_entries_are_written_in_current_format() -> None:
    raft = led(c=OLD)
    let_commit(raft)
    before = raft.propose(COMMANDS, b"", count=1)
    raft.on_introduction("c", NEW)
    beat(raft)

    after = raft.propose(COMMANDS, b"", count=1)

    assert (before.format, after.format) == (FORMAT_PREVIOUS, FORMAT_HIGHEST)


def test_configuration_changes_preserve_format() -> None:
    raft = led()
    beat(raft)

    raft.propose_change(AddLearner("x"))
    let_commit(raft)
    raft.set_lease(150)
    let_commit(raft)

    assert (raft.configuration.format, raft.configuration.lease_ms) == (FORMAT_HIGHEST, 150)


# --- nodes that lack the format ---------------------------------------------------------------------------------------


def test_startup_fails_on_log_in_unsupported_format() -> None:
    entries = [entry(1, 1, newer(), kind=CONFIGURATION, count=0)]

    with pytest.raises(
        IncompatibleVersion, match=rf"a: group \d+ writes format {FORMAT_HIGHEST}, .* up to {FORMAT_PREVIOUS} \(its"
    ):
        replica(entries=entries, format_highest=FORMAT_PREVIOUS)

    assert replica(entries=entries).configuration.format == FORMAT_HIGHEST


def test_startup_fails_on_snapshot_in_unsupported_format() -> None:
    meta = SnapshotMeta(1, 4, 4, newer(), 3)
    recovered = RecoveredGroup(HardState(1), EntryId(1, 4), [], meta)

    with pytest.raises(IncompatibleVersion, match=f"writes format {FORMAT_HIGHEST}"):
        CheckedRaft(
            node="a",
            group=GROUP,
            config=RaftConfig("a", ["b", "c"], format_highest=FORMAT_PREVIOUS),
            recovered=recovered,
            bootstrap=None,
            random=Random(0),
            now_ms=0.0,
        )


def test_peer_that_lacks_current_format_is_refused() -> None:
    raft = replica(entries=[entry(1, 1, newer(), kind=CONFIGURATION, count=0)])
    refusal = raft.configurations.member_refusal

    assert f"up to {FORMAT_PREVIOUS}, but this group writes format {FORMAT_HIGHEST}" in refusal("b", OLD).reason
    assert refusal("b", replace(OLD, configuration=EntryId(9, 99))), "whatever else it knows"
    assert refusal("b", NEW) is None


def test_follower_rejects_append_with_unsupported_format() -> None:
    """The node was downgraded just before the upgrade. It must not acknowledge entries that it can't apply."""
    raft = replica(format=FORMAT_PREVIOUS, format_highest=FORMAT_PREVIOUS)
    append = AppendEntries(1, EntryId(1, 1), 1, 0, (entry(1, 2, newer(), kind=CONFIGURATION, count=0),))

    with pytest.raises(IncompatibleVersion, match=f"writes format {FORMAT_HIGHEST}"):
        raft.step("b", append)

    assert raft.log.last == EntryId(1, 1)


def test_follower_rejects_snapshot_with_unsupported_format() -> None:
    raft = replica(format=FORMAT_PREVIOUS, format_highest=FORMAT_PREVIOUS)

    with pytest.raises(IncompatibleVersion, match=f"writes format {FORMAT_HIGHEST}"):
        raft.step("b", InstallSnapshot(1, SnapshotMeta(1, 9, 9, newer(), 8), 0, 1, b"x"))


def test_bootstrap_configuration_always_uses_format_1() -> None:
    """Each initial voter creates the entry itself. The bytes must be identical, even if some run an older version."""
    raft = CheckedRaft(
        node="a",
        group=GROUP,
        config=RaftConfig("a", ["b", "c"]),
        recovered=RecoveredGroup(HardState(), NOTHING, []),
        bootstrap=Configuration(("a", "b", "c")),
        random=Random(0),
        now_ms=0.0,
    )

    assert (raft.configuration.format, raft.log.get(1).format) == (1, 1)


@pytest.mark.parametrize("value", [0, FORMAT_PREVIOUS - 1, FORMAT_HIGHEST + 1, True, "2"])
def test_config_rejects_unsupported_format_highest(value: object) -> None:
    with pytest.raises(ConfigError, match=f"no entry format below {FORMAT_PREVIOUS} or above {FORMAT_HIGHEST}"):
        RaftConfig(1, format_highest=value)
