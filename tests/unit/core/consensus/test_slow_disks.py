"""A slow disk costs latency, and neither prevents an election nor causes one."""

import pytest

from aegis_replication._core.consensus import internal
from aegis_replication._core.consensus.slow_peers import REMEMBERED_MS
from aegis_replication.storage.flush_policy import FlushPolicy
from tests.support.raft_cluster import Cluster


def run_with_slow_disks(cluster, duration_ms, flush_ms):
    """Pass time while each flush takes `flush_ms`, and covers the writes that preceded it."""
    cluster.held_disks.update(cluster.names)
    flushes = {}
    for _ in range(duration_ms // 10):
        for name, disk in cluster.disks.items():
            if name in flushes and cluster.now_ms >= flushes[name][0]:
                cluster.finish_writes(name, flushes.pop(name)[1])
            if name not in flushes and disk.unfinished:
                flushes[name] = (cluster.now_ms + flush_ms, len(disk.unfinished))
        cluster.pass_time(10)


@pytest.mark.long
@pytest.mark.parametrize("flush_ms", [200, 400])
def test_leader_is_elected_when_flushes_outlast_election_timeout(flush_ms):
    for seed in range(3):
        cluster = Cluster(seed=seed)

        run_with_slow_disks(cluster, 12_000, flush_ms)

        assert len(cluster.leaders) == 1, f"seed {seed}"
        assert all(cluster.applied.values()), f"seed {seed}"


def test_leader_survives_latency_spike_on_all_disks():
    cluster = Cluster()
    cluster.elect("a")
    term, entry = cluster["a"].term, cluster.propose()

    run_with_slow_disks(cluster, 1_000, 800)

    assert (cluster.leaders, cluster["a"].term) == (["a"], term)
    assert entry.id in cluster.applied["a"]


@pytest.mark.parametrize("names", ["a", "abc"])
def test_leader_knows_for_a_while_that_its_commits_were_slow(names):
    cluster = Cluster(names)
    cluster.elect("a")
    assert not internal.commits_slowly(cluster["a"])

    cluster.propose()
    run_with_slow_disks(cluster, 10, 500)
    cluster.propose()
    run_with_slow_disks(cluster, 1_200, 500)

    assert internal.commits_slowly(cluster["a"])
    cluster["a"]._state.now_ms += 2 * REMEMBERED_MS
    assert not internal.commits_slowly(cluster["a"])


@pytest.mark.parametrize(("flush_ms", "mode"), [(0.5, "inline"), (1.2, "aside"), (20, "aside")])
def test_flush_policy_picks_stable_mode_early_from_disk_latency(flush_ms, mode):
    policy, modes = FlushPolicy(), []

    for _ in range(3_000):
        policy.record(flush_ms)
        modes.append(policy.mode)

    assert set(modes[32:]) == {mode}
