"""Tests of exporting and importing all objects."""

from pathlib import Path

import pytest

from aegis_replication import errors
from aegis_replication._core.objects import export as export_format
from aegis_replication._core.objects.export import decode_export, encode_export
from aegis_replication._core.objects.records import Piece
from aegis_replication._core.objects.requests import Export, Import
from aegis_replication._core.objects.service.transfers import IDLE_MS_MAX, TRANSFERS_MAX
from aegis_replication._core.protocol import wire
from aegis_replication.simulation.checkers.objects import COUNTER_ID, SET_ID
from tests.support.object_lab import Lab, story

GOLDEN = Path(__file__).parents[3] / "golden" / "export-1.objects"


async def export_of_a_lost_node(lab, db):
    """Return an export of changes that no running node has."""
    lab.isolate("c")
    lab.do("c", COUNTER_ID, "increment", 5)
    lab.do("c", SET_ID, "update", ["tea", "milk"])
    export = await db.export_crdts(node="c", consistency="one")
    lab.crash("c")
    return export


@pytest.mark.long
@story(message_bytes=10)
async def test_import_is_durable_idempotent_and_keeps_later_changes(lab, db):
    export = await export_of_a_lost_node(lab, db)
    await db.crdt(*COUNTER_ID).increment()

    assert await db.import_crdts(export) == 2
    for node in "ab":
        lab.restart(node)
    await db.crdt(*SET_ID).remove("tea")
    await db.import_crdts(export)

    lab.wait_converged()
    assert (lab.values(COUNTER_ID), lab.values(SET_ID)) == ([6, 6], [{"milk"}] * 2)


@story(message_bytes=10)
async def test_transfers_tolerate_retries_and_partial_import_has_no_effect(lab, db):
    lab.do("a", SET_ID, "add", "rice")  # an empty initial voter would wait for c after its restart
    export = await export_of_a_lost_node(lab, db)
    first, last = decode_export(export)
    lab.answer_to("a", Import("", 1, first))
    lab.restart("a")
    assert lab.answer_to("a", Import("", 1, last))[0] == wire.DROPPED
    assert len(await db.crdts()) == 1

    statuses = {lab.answer_to("a", Import("", 2, piece))[0] for piece in (first, first, last, last)}
    answers = [lab.answer_to("a", Export("", 3, position)) for position in (0, 0, 1, 1)]

    assert statuses == {wire.OK}
    assert answers[0] == answers[1] != answers[2] == answers[3]
    assert await db.crdt(*COUNTER_ID).value() == 5


@story(nodes=1, import_bytes=100)
async def test_import_rejects_invalid_export_without_changes(lab, db):
    good = GOLDEN.read_bytes()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(export_format, "_HEAD", b"AEGISOBJ\x02")
        later = encode_export([])

    for error, export in (
        (errors.UndecodableBytes, "a path"),
        (errors.UndecodableBytes, good[:-1]),
        (errors.UndecodableBytes, encode_export([])),
        (errors.IncompatibleVersion, later),
        (errors.InvalidArgument, encode_export([Piece(0, [("x", b"?", {})], {"actor": 1})])),
        (errors.LimitExceeded, good),
    ):
        with pytest.raises(error):
            await db.import_crdts(export)

    assert await db.import_crdts(await db.export_crdts()) == 0


@pytest.mark.long
def test_concurrent_transfers_are_limited_and_idle_ones_expire():
    lab = Lab(1)

    statuses = [lab.answer_to("a", Import("", id, Piece(0, [])))[0] for id in range(TRANSFERS_MAX + 1)]
    lab.run(IDLE_MS_MAX)

    assert statuses == [wire.OK] * TRANSFERS_MAX + [wire.OVERLOADED]
    assert {lab.answer_to("a", Export("", id, 0))[0] for id in range(10, 20)} == {wire.OK}
