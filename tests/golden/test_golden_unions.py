"""Classes with unions read what earlier releases stored, although those didn't record which alternative it was."""

import pytest

import aegis_replication as aegis
from aegis_replication._keys.instances import table
from aegis_replication.cluster import Cluster
from aegis_replication.errors import ChangeRefused
from tests.golden.archives import read_answers, unpack
from tests.golden.make_unions import KEYS, ORDER_STATES, WAYS, classes, show_all
from tests.support import variants
from tests.support.stored_shards import at_rest

pytestmark = pytest.mark.usefixtures("small_segments")

RENUMBERED = "CANCELLED", *ORDER_STATES


@variants.quick("plain-0.10.0")
@pytest.mark.parametrize("release", ["0.10.0", "0.11.0"])
@pytest.mark.parametrize("way", WAYS)
async def test_unchanged_program_reads_and_writes_its_unions(way, release, tmp_path):
    if way == "disk":
        pytest.importorskip("rocksdict")
    path = unpack(f"unions-{release}", way, tmp_path)

    async with aegis.open(path, machines=(machines := classes()), **WAYS[way]) as db:
        assert await show_all(db, machines) == read_answers(path)
        for instance in (db.instance(cls, key) for cls in machines for key in KEYS):
            await instance.add_order("SENT")
            await instance.add_other()
        shown = await show_all(db, machines)

    assert all("OrderState.NEW" in each and "OrderState.SENT" in each for each in shown)
    async with aegis.open(path, machines=machines, **WAYS[way]) as db:
        assert await show_all(db, machines) == shown


async def test_first_command_protects_the_values_of_all_instances(tmp_path, monkeypatch):
    monkeypatch.setattr(table, "_CHECK_STEP_BYTES", 1)
    path = unpack("unions-0.10.0", "plain", tmp_path)
    async with aegis.open(path, machines=(machines := classes())) as db:
        for cls in machines:
            await db.instance(cls, "another").add_other()

    async with aegis.open(path, machines=(machines := classes(RENUMBERED))) as db:
        for cls in machines:
            with pytest.raises(aegis.InvalidCommand, match="NEW = 1, which this class makes 2"):
                await db.instance(cls, KEYS[0]).show()


async def test_class_that_is_renumbered_with_the_upgrade_changes_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(table, "_CHECK_STEP_BYTES", 1)
    path = unpack("unions-0.10.0", "plain", tmp_path)

    async with aegis.open(path, machines=(machines := classes(RENUMBERED))) as db:
        with pytest.raises(aegis.InvalidCommand, match="NEW = 1, which this class makes 2"):
            await db.instance(machines[0], "another").add_order("CANCELLED")

    async with aegis.open(path, machines=(machines := classes())) as db:
        assert await show_all(db, machines) == read_answers(path)


@pytest.mark.long
async def test_shards_merge_once_each_has_run_a_command(tmp_path):
    path = unpack("unions-0.10.0", "shards", tmp_path)

    async with aegis.open(path, machines=(machines := classes()), **WAYS["shards"]) as db:
        keys = {await db.shard_of(key): key for key in KEYS}
        await Cluster(db).set_policy(auto=True)  # which allows fewer shards
        await at_rest(db)
        with pytest.raises(ChangeRefused, match="call one of its commands in each shard"):
            await Cluster(db).merge(max(keys))
        for instance in (db.instance(cls, key) for cls in machines for key in keys.values()):
            await instance.add_order("NEW")
        shown = await show_all(db, machines)
        await Cluster(db).merge(max(keys))

        assert await show_all(db, machines) == shown
