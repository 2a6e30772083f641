"""Tests of administrative requests: listing members, membership changes and leadership transfer."""

import msgspec
import pytest

from aegis_replication._core.consensus.changes import AddLearner, Demote, Promote, Remove
from aegis_replication._core.consensus.messages import EntriesWanted, Loss
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.admin import (
    ChooseCopy,
    Jointly,
    Members,
    Transfer,
    decode_admin,
    decode_members,
    encode_admin,
    refusal,
)
from aegis_replication._core.replica.administration import WAITING_MAX
from aegis_replication._core.replica.events import (
    LeavingSoon,
    PeerConnected,
    PeerDisconnected,
    Persisted,
    Received,
    Requested,
    Ticked,
)
from aegis_replication.errors import ChangePending, ChangeRefused, InvalidArgument, LearnerLags, ProtocolError
from aegis_replication.log import EntryId
from tests.support import variants
from tests.support.group_lab import GROUP, GroupLab


@pytest.fixture
def cluster() -> GroupLab:
    made = GroupLab()
    made.elect()
    return made


def administer(cluster: GroupLab, request, *, at: str | None = None):
    number = cluster.ask(at or cluster.leader, encode_admin(request), kind=wire.ADMIN)
    cluster.run()
    return number


def members_of(body):
    return decode_members(msgspec.msgpack.encode(body))


def test_the_leader_lists_the_members(cluster: GroupLab):
    leader = cluster.leader

    status, body = cluster.answer(administer(cluster, Members()))

    members = members_of(body)
    assert status == wire.OK
    assert [row.node for row in members.members] == ["n1", "n2", "n3"]
    assert [row.node for row in members.members if row.is_leader] == [leader] == [members.leader]
    assert {row.role for row in members.members} == {"voter"}
    assert all(row.lag_entries == 0 and row.is_level for row in members.members)
    assert members.pending == ""


def test_member_list_shows_refusal_reason_until_peer_is_accepted(cluster: GroupLab):
    leader = cluster.cores[cluster.leader]
    follower = next(name for name in cluster.names if name != cluster.leader)
    known, other = PeerInfo(incarnation=1), PeerInfo(incarnation=2)
    leader.handle(PeerConnected(follower, known))
    cluster.pass_time(100)

    def refused() -> dict[str, str]:
        members = members_of(cluster.answer(administer(cluster, Members()))[1])
        return {row.node: row.refused for row in members.members if row.refused}

    for node in (follower, "n9"):
        leader.note_refusal(node, leader.peer_refusal(node, other))
    while_refused = refused()
    leader.note_refusal(follower, leader.peer_refusal(follower, known))

    assert list(while_refused) == [follower]
    assert "is known with data directory" in while_refused[follower]
    assert refused() == {}


def test_follower_redirects_admin_request_to_leader(cluster: GroupLab):
    follower = next(name for name in cluster.names if name != cluster.leader)

    status, body = cluster.answer(administer(cluster, Members(), at=follower))

    assert (status, body[0]) == (wire.NOT_LEADER, cluster.leader)


def test_membership_change_is_answered_after_commit(cluster: GroupLab):
    for name in cluster.names:
        if name != cluster.leader:
            cluster.held[name] = []
    leader = cluster.leader
    number = administer(cluster, AddLearner("n4", "10.0.0.4:7481"))
    assert not cluster.is_answered(number)

    for name in [*cluster.held]:
        cluster.finish_writes(name)
    cluster.run()

    status, body = cluster.answer(number)
    row = members_of(body).find("n4")
    assert (status, row.role, row.address, row.silent_ms) == (wire.OK, "learner", "10.0.0.4:7481", None)
    assert cluster.replica(leader).raft.log.committed >= members_of(body).configuration_index


def test_joint_change_is_answered_after_leaving_joint_consensus(cluster: GroupLab):
    leader = cluster.leader
    other = next(name for name in cluster.names if name != leader)

    status, body = cluster.answer(administer(cluster, Jointly(Demote(other))))

    assert (status, members_of(body).is_joint) == (wire.OK, False)
    assert members_of(body).find(other).role == "learner"


@pytest.mark.parametrize("change", [Demote, Remove])
def test_joint_change_is_answered_only_after_its_second_entry_is_committed(cluster: GroupLab, change):
    leader = cluster.leader
    other, last = (name for name in cluster.names if name != leader)
    cluster.held[last] = []
    request = administer(cluster, Jointly(change(other)))

    first, cluster.held[last] = cluster.held[last], []
    cluster.tell(last, Persisted(GROUP, first[-1].number))
    cluster.run()

    assert not cluster.replica(leader).raft.configuration.is_joint
    assert not cluster.is_answered(request)

    cluster.finish_writes(last)

    assert cluster.answer(request)[0] == wire.OK


def test_no_op_membership_change_succeeds_without_log_entry(cluster: GroupLab):
    last = cluster.replica(cluster.leader).raft.log.last_index

    status, _ = cluster.answer(administer(cluster, Remove("n9")))

    assert status == wire.OK
    assert cluster.replica(cluster.leader).raft.log.last_index == last


@pytest.mark.parametrize(
    ("request_", "name", "words"),
    [
        (Promote("n9"), "UnknownMember", "add it first"),
        (Transfer("n9"), "UnknownMember", "not a member"),
        (AddLearner("n2"), "MemberExists", "is already a voter"),
    ],
)
def test_refused_change_reports_error_class_and_remedy(cluster: GroupLab, request_, name, words):
    status, (found, text) = cluster.answer(administer(cluster, request_))

    assert (status, found) == (wire.CHANGE_REFUSED, name)
    assert words in text


@variants.quick("body4")
@pytest.mark.parametrize(
    "body", [b"", b"\xc1", b"\x91\xa4what", b"\x92\xa7promote\x07", encode_admin(AddLearner("n4", "h:1" + "0" * 400))]
)
def test_malformed_admin_request_is_answered_as_invalid(cluster: GroupLab, body: bytes):
    number = cluster.ask(cluster.leader, body, kind=wire.ADMIN)
    cluster.run()

    assert cluster.answer(number)[0] == wire.INVALID


def test_old_leader_answers_transfer_with_new_leaders_name(cluster: GroupLab):
    leader = cluster.leader
    target = next(name for name in cluster.names if name != leader)

    number = administer(cluster, Transfer(target))

    assert cluster.answer(number) == (wire.OK, target)
    assert cluster.leader == target


def test_failed_transfer_is_reported_and_leader_keeps_serving(cluster: GroupLab):
    leader = cluster.leader
    target = next(name for name in cluster.names if name != leader)
    cluster.held[target] = []
    put = cluster.put(leader, b"k", b"1")
    cluster.run()
    number = administer(cluster, Transfer(target))
    assert not cluster.is_answered(number)

    cluster.pass_time(400)

    status, (name, text) = cluster.answer(number)
    assert (status, name) == (wire.CHANGE_REFUSED, "ChangeRefused")
    assert "did not take over: " in text
    assert cluster.leader == leader
    assert cluster.answer(put)[0] == wire.OK


def test_transfer_is_not_refused_if_its_target_wins_unnoticed(cluster: GroupLab):
    leader = cluster.leader
    target = next(name for name in cluster.names if name != leader)
    number = cluster.ask(leader, encode_admin(Transfer(target)), kind=wire.ADMIN)
    cluster._carry_out(leader, cluster.cores[leader].take_effects())  # delivers TimeoutNow

    cluster.cut.add(leader)
    cluster.tell(leader, PeerDisconnected(target))
    cluster.pass_time(600)

    assert cluster.leader == target
    assert cluster.answer(number) == (wire.OK, target)


def test_transfer_is_refused_if_timeout_now_is_lost(cluster: GroupLab):
    leader = cluster.leader
    target = next(name for name in cluster.names if name != leader)
    cluster.cut.add(target)

    number = administer(cluster, Transfer(target))
    cluster.pass_time(600)

    assert cluster.leader == leader
    assert cluster.answer(number)[0] == wire.CHANGE_REFUSED


@pytest.mark.long
def test_transfer_aborted_before_timeout_now_is_refused_without_a_majority(cluster: GroupLab):
    leader = cluster.leader
    target = next(name for name in cluster.names if name != leader)
    cluster.cut.add(leader)
    cluster.put(leader, b"k", b"1")
    cluster.run()

    number = administer(cluster, Transfer(target), at=leader)
    cluster.tell(leader, PeerDisconnected(target))
    cluster.pass_time(600)

    assert cluster.answer(number)[0] == wire.CHANGE_REFUSED


@pytest.mark.parametrize("is_named", [True, False])
def test_transfer_to_a_disconnected_voter_is_retryable_for_an_election_timeout(cluster: GroupLab, is_named):
    leader = cluster.leader
    others = [name for name in cluster.names if name != leader]
    request = Transfer(others[0] if is_named else None)
    for name in others[:1] if is_named else others:
        cluster.cut.add(name)
        cluster.tell(leader, PeerConnected(name, PeerInfo()))
        cluster.tell(leader, PeerDisconnected(name))

    assert cluster.answer(administer(cluster, request))[1][0] == "ChangePending"
    assert cluster.replica(leader).raft.may_propose
    cluster.pass_time(160)
    error = refusal(*cluster.answer(administer(cluster, request))[1])
    assert type(error) is (ChangeRefused if is_named else ChangePending)
    assert is_named or "has not heard from a majority" in str(error)


def test_transfer_to_the_leader_does_not_join_a_transfer_to_another_node(cluster: GroupLab):
    target = next(name for name in cluster.names if name != cluster.leader)
    cluster.cut.add(target)
    administer(cluster, Transfer(target))

    assert cluster.answer(administer(cluster, Transfer(cluster.leader)))[1][0] == "ChangePending"


def test_transfer_that_is_repeated_at_its_target_succeeds(cluster: GroupLab):
    """redpanda pull 3446: a client repeated a transfer that had succeeded, and the new leader refused it."""
    target = next(name for name in cluster.names if name != cluster.leader)
    administer(cluster, Transfer(target))
    cluster.pass_time(100)
    term = cluster.replica(target).raft.term

    status, body = cluster.answer(administer(cluster, Transfer(target), at=target))

    assert (status, members_of(body).leader) == (wire.OK, target)
    assert (cluster.leader, cluster.replica(target).raft.term) == (target, term)


def test_failed_transfer_ends_under_steady_reads_and_allows_another(cluster: GroupLab):
    """openraft#1747: the transfer never ended, and reads kept the followers from electing another leader."""
    leader = cluster.leader
    target, other = (name for name in cluster.names if name != leader)
    cluster.cut.add(target)
    administer(cluster, Transfer(target))
    put = cluster.put(leader, b"k", b"1")

    for _ in range(30):
        read = cluster.get(leader, b"k")
        cluster.pass_time(20)

    assert (cluster.answer(put)[0], cluster.answer(read)[0]) == (wire.OK, wire.OK)
    number = administer(cluster, Transfer(other))
    cluster.pass_time(100)
    assert cluster.answer(number) == (wire.OK, other)


def test_commands_wait_during_transfer_and_run_if_it_fails(cluster: GroupLab):
    leader = cluster.leader
    target = next(name for name in cluster.names if name != leader)
    cluster.held[target] = []
    cluster.put(leader, b"k", b"1")
    cluster.run()
    administer(cluster, Transfer(target))

    put = cluster.put(leader, b"k", b"2")
    cluster.run()
    assert not cluster.is_answered(put)
    cluster.pass_time(400)

    assert cluster.answer(put)[0] == wire.OK


def test_commands_waiting_during_transfer_are_redirected_to_new_leader(cluster: GroupLab):
    leader = cluster.leader
    target = next(name for name in cluster.names if name != leader)
    cluster.tell(leader, _request(cluster, Transfer(target)))
    put = cluster.put(leader, b"k", b"2")

    cluster.run()

    status, body = cluster.answer(put)
    assert status == wire.NOT_LEADER
    assert body[0] in (target, None)


def _request(cluster: GroupLab, request):
    return Requested(9, 4711, wire.ADMIN, 1, encode_admin(request))


def test_leader_transfers_leadership_before_shutdown(cluster: GroupLab):
    leader = cluster.leader

    cluster.tell(leader, LeavingSoon())
    cluster.run()

    assert cluster.leader != leader


def test_single_node_keeps_leadership_before_shutdown():
    cluster = GroupLab(["n1"])
    cluster.elect()

    cluster.tell("n1", LeavingSoon())
    cluster.run()

    assert cluster.leader == "n1"


def test_membership_change_on_deposed_leader_has_unknown_outcome(cluster: GroupLab):
    leader = cluster.leader
    for name in cluster.names:
        if name != leader:
            cluster.held[name] = []
    number = administer(cluster, AddLearner("n4"))
    cluster.held.clear()
    cluster.cut.add(leader)

    cluster.pass_time(600)

    assert cluster.answer(number)[0] == wire.UNKNOWN


def test_too_many_pending_admin_requests_return_change_pending(cluster: GroupLab):
    for name in cluster.names:
        if name != cluster.leader:
            cluster.held[name] = []
    leader = cluster.leader
    administration = cluster.replica(leader).administration
    administration._changes = [(10**9, (1, number), None) for number in range(WAITING_MAX)]

    status, (name, _) = cluster.answer(administer(cluster, Members()))

    assert (status, name) == (wire.CHANGE_REFUSED, "ChangePending")
    administration._changes.clear()


def test_effects_report_peer_addresses_to_host(cluster: GroupLab):
    leader = cluster.leader
    peer_info = PeerInfo(5, "10.0.0.2:7481", client_address="c:1")
    cluster.tell(leader, PeerConnected("n2" if leader != "n2" else "n3", peer_info))
    core = cluster.cores[leader]

    effects = core.take_effects()

    assert "10.0.0.2:7481" in effects.peer_addresses.values()
    assert set(effects.peer_addresses) == set(cluster.names) - {leader}


def test_admin_requests_round_trip():
    for request in (
        Members(),
        Transfer(None),
        Transfer("n2"),
        Jointly(Demote("n1")),
        AddLearner("n4", "h:1", 2**64 - 1),
    ):
        assert decode_admin(encode_admin(request)) == request


def test_undecodable_admin_messages_raise_declared_errors():
    with pytest.raises(InvalidArgument):
        decode_admin(b"\x91\x91")
    with pytest.raises(ProtocolError):
        decode_members(b"\x80")


def test_refusal_maps_error_names_to_exception_classes():
    assert isinstance(refusal("LearnerLags", "x"), LearnerLags)
    assert isinstance(refusal("ChangePending", "x"), ChangePending)
    assert type(refusal("of a later version", "x")) is ChangeRefused


def test_admin_request_with_invalid_utf8_name_is_rejected(cluster: GroupLab):
    """Such a request once crashed the leader, and then each of its successors."""
    named = encode_admin(Remove("xyz"))
    assert b"xyz" in named

    number = cluster.ask(cluster.leader, named.replace(b"xyz", b"\xff\xfe\xfd"), kind=wire.ADMIN)
    cluster.run()

    status, body = cluster.answer(number)
    assert (status, "not a request about members" in body) == (wire.INVALID, True)


@pytest.mark.long
def test_repair_request_during_commit_does_not_snapshot_unapplied_entry(cluster: GroupLab):
    """The leader once crashed here, because the snapshot was to include an entry that wasn't applied yet."""
    leader = cluster.leader
    for number in range(3):
        cluster.put(leader, b"key", b"%d" % number)
        cluster.run()
    followers = [name for name in cluster.names if name != leader]
    cluster.put(leader, b"key", b"last")
    for name in (leader, *followers, *followers):
        cluster._carry_out(name, cluster.cores[name].take_effects())
    replica = cluster.replica(leader)
    lost = Loss.of_state(EntryId(replica.raft.term, replica.applied))

    cluster.tell(leader, Received(followers[0], GROUP, EntriesWanted((lost,))))
    cluster.run()

    assert cluster.leader == leader
    assert replica.snapshots.newest is None or replica.snapshots.newest.index <= replica.applied


@pytest.mark.parametrize(("request_about", "is_brief"), [(Demote, False), (Transfer, False), (Transfer, True)])
def test_leader_that_has_stalled_blames_no_member_for_the_silence(cluster: GroupLab, request_about, is_brief):
    leader = cluster.leader
    request = request_about(next(name for name in cluster.names if name != leader))
    config = cluster.replica(leader).raft.config
    cluster.now_ms += (config.election_timeout_min_ms if is_brief else config.election_timeout_max_ms) + 10
    cluster.tell(leader, Ticked(cluster.now_ms, int(cluster.now_ms)))

    _, body = cluster.answer(administer(cluster, request, at=leader))
    status, _ = cluster.answer(administer(cluster, request, at=leader))

    assert type(refusal(*body)) is ChangePending
    assert status == wire.OK


def test_leader_that_has_stalled_blames_no_chosen_copy_for_the_silence(cluster: GroupLab):
    leader = cluster.leader
    request = ChooseCopy(next(name for name in cluster.names if name != leader), 1)
    cluster.now_ms += cluster.replica(leader).raft.config.election_timeout_max_ms + 10
    cluster.tell(leader, Ticked(cluster.now_ms, int(cluster.now_ms)))

    first, second = (refusal(*cluster.answer(administer(cluster, request, at=leader))[1]) for _ in range(2))

    assert type(first) is ChangePending
    assert "is known to differ" in str(second)
