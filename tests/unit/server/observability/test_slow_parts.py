"""The status has notes on a pending flush, a missing link between voters, and a distant or slow learner."""

import asyncio

import pytest

import aegis_replication as aegis
from aegis_replication._core.consensus import internal
from aegis_replication._core.consensus.slow_peers import SlowPeers
from aegis_replication._core.protocol.status import GroupStatus, StatusReport
from aegis_replication._server.observability.diagnosis import diagnose
from aegis_replication._server.observability.survey import SurveyedNode
from aegis_replication.errors import Unavailable
from aegis_replication.storage.flush import Flusher
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

NAMES = ["n1", "n2", "n3"]


def survey(local, redact=False):
    return [SurveyedNode(name, "", node.status_report(redact=redact)) for name, node in local.nodes.items()]


def member(name, without=(), *, voters=NAMES, shard=(), uptime_s=60):
    """Return a follower of n1 that has connections to all nodes but those in `without`."""
    groups = {"1": GroupStatus(role="leader" if name == "n1" else "follower", leader="n1", voters=voters)}
    groups |= {"2": GroupStatus(voters=shard)} if shard else {}
    peers = sorted({*NAMES} - {name, *without})
    return SurveyedNode(name, "", StatusReport(name, connected_peers=peers, groups=groups, uptime_s=uptime_s))


def links(*nodes):
    return [note.partition(",")[0] for note in diagnose([member("n1"), *nodes], None).notes]


@pytest.mark.parametrize("shards", [None, 2])
def test_healthy_cluster_has_no_notes_from_its_start_until_it_is_idle(shards):
    async def main():
        async with aegis.LocalCluster(3, shards=shards, seed=1) as local:
            for second in range(8):
                assert diagnose(survey(local, redact=second % 2), None).notes == []
                await asyncio.sleep(1)

    run(main())


@pytest.mark.parametrize("redact", [False, True])
@pytest.mark.parametrize(
    ("seconds", "notes"), [(0.9, []), (40, ["n1: a disk flush has been pending for 40 s: check its disk"])]
)
def test_flush_is_noted_after_a_second(monkeypatch, seconds, notes, redact):
    async def main():
        async with aegis.LocalCluster(1, seed=1) as local:
            monkeypatch.setattr(Flusher, "waiting_seconds", seconds)
            return diagnose(survey(local, redact), None)

    found = run(main())

    assert (found.notes, found.problems) == (notes, [])


def test_broken_link_between_followers_is_one_note_and_no_problem():
    nodes = member("n2", ["n3"]), member("n3", ["n2"])

    assert links(*nodes) == ["n2 has no connection to n3"]
    assert diagnose([member("n1"), *nodes], None).problems == []


def test_link_that_fails_in_one_direction_is_noted():
    assert links(member("n2"), member("n3", ["n2"])) == ["n3 has no connection to n2"]


def test_link_between_voters_of_a_shard_is_noted():
    roles = {"voters": ["n1"], "shard": ["n2", "n3"]}

    assert links(member("n2", ["n3"], **roles), member("n3", **roles)) == ["n2 has no connection to n3"]


@pytest.mark.parametrize(
    "other",
    [
        pytest.param(member("n3", ["n2"], uptime_s=1), id="just started"),
        pytest.param(member("n3", ["n2"], uptime_s=None), id="unknown uptime"),
        pytest.param(member("n3", ["n2"], voters=["n1", "n2"]), id="no voter"),
        pytest.param(member("n3", ["n2"], voters=["n1", "n3"]), id="other voters"),
        pytest.param(SurveyedNode("n3", "", error=Unavailable("timed out")), id="down"),
    ],
)
def test_link_is_not_missed_unless_both_ends_are_established_voters(other):
    assert links(member("n2", ["n3"]), other) == []


def notes_on_learner(round_trips_ms, *, voter=True, reconnects=False, **options):
    """Return the leader's warnings after it has added n2, which never catches up."""

    async def main():
        async with aegis.LocalCluster(1, seed=1, **options) as local:
            leader = local.nodes["n1"]
            adding = asyncio.create_task(local.client().add_node("n2", "n2.invalid:1", voter=voter))
            await asyncio.sleep(1)
            for each in round_trips_ms:
                leader.on_peer_round_trip("n2", each / 1000)
            if reconnects:
                leader.on_peer_down("n2")
            adding.cancel()
            await asyncio.gather(adding, return_exceptions=True)
            assert "n2" in leader.status_report().home.learners
            return leader.status_report(redact=True).warnings

    return run(main())


def test_distant_learner_is_noted_with_the_timeouts_that_it_needs():
    assert notes_on_learner([300, 280, 900, 290]) == [
        "n2 may remain a learner, because a round trip to it takes 280 ms: on all nodes, raise election_timeout_min "
        "to 2800 ms, and election_timeout_max to 5600 ms"
    ]


def test_learner_is_noted_once_its_short_round_trips_are_old():
    assert notes_on_learner([1] + [280] * 20) != []


@pytest.mark.parametrize(
    ("round_trips_ms", "options"),
    [
        pytest.param([80] * 4, {}, id="near"),
        pytest.param([1, 900, 900, 900], {}, id="busy"),
        pytest.param([280] * 3, {}, id="just connected"),
        pytest.param([280] * 4, {"reconnects": True}, id="disconnected"),
        pytest.param([280] * 4, {"voter": False}, id="meant to be a learner"),
        pytest.param([280] * 4, {"election_timeout": (2800, 5600)}, id="raised timeouts"),
    ],
)
def test_learner_is_not_noted_unless_distance_delays_its_promotion(round_trips_ms, options):
    assert notes_on_learner(round_trips_ms, **options) == []


def test_round_trips_on_a_congested_link_do_not_count_as_distance(monkeypatch):
    monkeypatch.setattr(internal, "is_congested", lambda raft, peer: True)

    assert notes_on_learner([280] * 4) == []


@pytest.fixture
def _slow_learner(monkeypatch):
    monkeypatch.setattr(SlowPeers, "delay_ms", lambda peers, peer, now_ms: 400.0 if peer == "n2" else 0.0)


@pytest.mark.usefixtures("_slow_learner")
def test_learner_that_acknowledges_slowly_is_noted():
    assert notes_on_learner([1] * 4) == [
        "n2 may remain a learner, because it takes up to 400 ms to acknowledge a write: check its disk and link, or "
        "write less"
    ]


@pytest.mark.usefixtures("_slow_learner")
@pytest.mark.parametrize("options", [{"voter": False}, {"election_timeout": (500, 1000)}])
def test_slow_learner_is_not_noted_unless_that_delays_its_promotion(options):
    assert notes_on_learner([1] * 4, **options) == []


@pytest.mark.usefixtures("_slow_learner")
def test_distance_is_noted_instead_of_the_slowness_that_it_causes():
    (note,) = notes_on_learner([400] * 4)

    assert "a round trip to it takes 400 ms" in note
