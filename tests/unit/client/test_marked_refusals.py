"""A client tells refusals apart by their statuses, and by their texts only for the previous release."""

import dataclasses
from unittest.mock import Mock

import pytest

import aegis_replication as aegis
from aegis_replication._client.objects.calls import ObjectCalls
from aegis_replication._client.rpc.calls import final_error
from aegis_replication._core.objects.service import transfers
from aegis_replication._core.protocol import previous_release, replies, wire
from aegis_replication._core.protocol.status import StatusReport
from aegis_replication.crdt import ORSet, Text
from aegis_replication.errors import ContextTooOld
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


def profiles(**fields):
    """Return a version of a replicated class, whose argument has these further fields with their defaults."""
    profile = dataclasses.make_dataclass("Profile", [("name", str), *((n, str, v) for n, v in fields.items())])

    class Profiles(aegis.StateMachine):
        Profile = profile

        @aegis.command
        def put(self, value: profile) -> str:
            return value.name

        @aegis.query
        def show(self, value: profile) -> str:
            return value.name

    return Profiles


@pytest.fixture(params=["this release", "previous release"])
def _node_of_either_release(request, monkeypatch):
    """Let nodes send only the texts, or else let clients read only the statuses."""
    if request.param == "this release":
        monkeypatch.setattr(previous_release, "is_context_too_old", lambda _: False)
        monkeypatch.setattr("aegis_replication._client.classes.instances.unknown_fields_in", lambda _: [])
    else:
        monkeypatch.setattr("aegis_replication._client.rpc.exchange.final_error", as_from_the_previous_release)


def as_from_the_previous_release(status, body):
    packet = previous_release.without_marked_refusals(wire.encode_reply(1, status, body))
    return final_error(*wire.decode_reply(packet[wire.LENGTH.size :])[1:])


@pytest.mark.usefixtures("_node_of_either_release")
def test_outdated_context_raises_context_too_old():
    async def main():
        async with aegis.open() as db:
            await (text := db.crdt("note", Text)).append("old")
            before = (await text.read()).context
            await text.delete_object()
            await text.append("new")

            with pytest.raises(ContextTooOld):
                await text.delete(0, 3, context=before)

    run(main())


@pytest.mark.usefixtures("_node_of_either_release")
@pytest.mark.parametrize("method", ["put", "show"])
def test_call_is_repeated_without_the_unknown_fields_that_have_their_defaults(method):
    old, new = profiles(), profiles(plan="free")

    async def main():
        async with aegis.open(state_machine=old) as db:
            assert await getattr(db.machine(new), method)(new.Profile("ada")) == "ada"

    run(main())


def test_client_of_the_previous_release_gets_invalid_with_the_text_for_each_marked_refusal():
    sent = [(wire.CONTEXT_TOO_OLD, "old"), (wire.OK, [1]), (wire.UNKNOWN_FIELDS, ["no field", ["value.plan"]])]
    wanted = [(wire.INVALID, "old"), (wire.OK, [1]), (wire.INVALID, "no field")]

    def joined(answers):
        return b"".join(replies.reply_with((0, number), *each)[1] for number, each in enumerate(answers))

    assert previous_release.without_marked_refusals(joined(sent)) == joined(wanted)


@pytest.mark.parametrize("is_merged", [True, False])
def test_refused_import_waits_for_its_level_only_if_the_node_has_merged_it(is_merged, monkeypatch):
    merge, reach = transfers.Transfers._merge, Mock(wraps=ObjectCalls.reach)

    def refuse(*args, **options):
        if is_merged:
            yield from merge(*args, **options)
        raise aegis.InvalidArgument("in other words")

    async def main():
        async with aegis.open() as source, aegis.open() as db:
            await source.crdt("cart", ORSet).add("tea")
            export = await source.export_crdts()
            monkeypatch.setattr(transfers.Transfers, "_merge", refuse)
            monkeypatch.setattr(ObjectCalls, "reach", lambda *args: reach(*args))

            with pytest.raises(aegis.InvalidArgument, match="in other words"):
                await db.import_crdts(export)

    run(main())

    assert reach.called == is_merged


def test_status_names_broken_rules_by_a_field():
    report = StatusReport(warnings=["slow", "in other words"], data_faults=["in other words"])

    assert report.broken_rules == ["in other words"]


def test_status_of_the_previous_release_names_broken_rules_among_its_warnings():
    broken = "shard 2: the data breaks the rules of shard_by, so it takes no command with keys"

    assert StatusReport(warnings=["slow", broken]).broken_rules == [broken]
