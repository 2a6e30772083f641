"""The records of departed nodes, and the mark of an incomplete copy of the objects, keep their encoding."""

import json
from pathlib import Path

import msgspec

from aegis_replication._core.consensus.configuration import Configuration, decode_configuration
from aegis_replication._core.objects.actors import directory_tag
from aegis_replication._core.objects.service.own_log import ObjectLog
from aegis_replication._core.objects.store import ObjectLimits, ObjectStore
from aegis_replication.log import NOTHING, HardState, RecoveredGroup
from tests.support.object_lab import finish

GOLDEN = json.loads(Path(__file__).with_name("departures-15.json").read_text())


def test_departures_are_read_and_written_as_released():
    stored = bytes.fromhex(GOLDEN["configuration"])
    tags = {"handed_over": (directory_tag("n2", 2),), "abandoned": (directory_tag("n3", 3),)}
    configuration = Configuration(("n1",), format=15, **tags)

    assert (decode_configuration(stored), configuration.encode()) == (configuration, stored)


def test_mark_of_an_incomplete_copy_is_read_as_released():
    log = ObjectLog("n1", ObjectStore("actor", ObjectLimits()))

    finish(log.load(RecoveredGroup(msgspec.convert(GOLDEN["hard_state"], HardState), NOTHING, []), lambda _: ()))

    assert log.lacks_copy
