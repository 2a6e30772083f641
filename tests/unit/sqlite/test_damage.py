"""Damage in the file of an SQLiteEngine, or an edit by another program, never spreads, and heals by itself."""

import asyncio
import os
import shutil
import sqlite3
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from pathlib import Path

import pytest

import aegis_replication as aegis
from aegis_replication._server.observability.diagnosis import diagnose
from aegis_replication._server.observability.survey import SurveyedNode
from aegis_replication.sqlite import _health
from tests.support.sqlite_clusters import (
    _engines_in_virtual_time,  # noqa: F401
    command,
    declared,
    in_virtual_time,
    query,
    scripted,
    statuses,
    tables_in,
    until,
)
from tests.support.sqlite_damage import cut, edit, is_intact, overwrite, zero_header, zero_last_sector, zero_page
from tests.support.sqlite_recorded import deployment
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

ROWS = 200
Notes = scripted(
    schema="create table notes (name text, body text); create index by_body on notes (body)",
    with_shards={"shard_by": {"notes": "name"}},
)
FILL = f"""with recursive n (i) as (select 1 union all select i + 1 from n where i < {ROWS})
    insert into notes select 'k' || i, printf('%0200d', i) from n"""
COUNT = "select count(*) from notes not indexed"
ERASE = "delete from notes"
NEW = "insert into notes values ('new', 'z')"
SHORT_LOG = {"snapshot_threshold": 4, "trailing_entries": 0}
zero_index_page = partial(zero_page, tree="by_body")  # which no comparison reads

with_and_without_shards = pytest.mark.parametrize("shards", [None, 1])


@asynccontextmanager
async def filled(tmp_path, size=3, shards=None, engine=Notes, **options):
    """Yield a deployment with some rows, whose leader is n1. `it.file(node)` is the file of their group."""
    # The declaration alone gives a cluster one shard, whose start reports what it would without shards.
    engine = declared(engine) if shards else engine
    async with deployment(engine, size, directory=tmp_path / "nodes", **options) as it:
        await it.db.call_all(command(FILL))
        it.file, it.has_shards = partial(it.file_of, shard=2 if shards else None), bool(shards)
        if shards:
            await aegis.Cluster(it.db).wait_at_rest()
            it.leader = (await aegis.Cluster(it.db).shards()).shards[0].leader
        else:
            await it.lead("n1")
            it.leader = "n1"
        it.others = sorted(it.cluster.nodes.keys() - {it.leader})
        await asyncio.sleep(0.5)
        yield it


async def while_stopped(it, change, *nodes):
    """Stop the nodes, change their files, and start them."""
    for node in nodes:
        await it.cluster.stop(node)
    for node in nodes:
        change(it.file(node))
    await asyncio.gather(*map(it.cluster.start, nodes))


async def damage_leader(it, change=zero_page):
    """Change the leader's file so that it notices nothing yet, and let it lead again."""
    await while_stopped(it, change, it.leader)
    await (aegis.Cluster(it.db).wait_at_rest() if it.has_shards else it.lead(it.leader))


async def count(it):
    return sum(rows for [[rows]] in await it.db.query_all(query(COUNT)))


def kept(it, node):
    return sorted(it.file(node).parents[2].glob("outvoted/*"))


def problems(it):
    nodes = [SurveyedNode(name, "", node.status_report()) for name, node in it.cluster.nodes.items()]
    return [each.text for each in diagnose(nodes, None).problems]


async def healed(it, *nodes):
    """Wait until the nodes have replaced their files, and check that all replicas have all rows."""
    await until(lambda: all(kept(it, node) for node in nodes) and not it.halts())
    await asyncio.sleep(0.5)
    for node in it.cluster.nodes:
        assert is_intact(it.file(node))
        assert len(tables_in(it.file(node))["notes"]) == ROWS
        assert bool(kept(it, node)) == (node in nodes)


# --- damage ---


@pytest.mark.promise("A damaged file of an `SQLiteEngine`")
@in_virtual_time
async def test_damaged_leader_of_two_gives_an_intact_export_and_heals(tmp_path):
    async with filled(tmp_path, 2) as it:
        await damage_leader(it, zero_index_page)

        await it.db.export_sqlite(tmp_path / "export.db")

        assert is_intact(tmp_path / "export.db")
        await healed(it, "n1")


@with_and_without_shards
@pytest.mark.parametrize("is_query", [True, False])
@in_virtual_time
async def test_leader_that_meets_a_damaged_page_gives_way_and_its_caller_notices_nothing(tmp_path, shards, is_query):
    async with filled(tmp_path, shards=shards) as it:
        await damage_leader(it)

        assert await (it.db.query_all(query(COUNT)) if is_query else it.db.call_all(command(COUNT))) == [[[ROWS]]]

        await healed(it, it.leader)
        assert not is_intact(kept(it, it.leader)[0] / "engine.db")


@in_virtual_time
async def test_handler_cannot_hide_damage_by_catching_its_error(tmp_path):
    def careless(engine):
        try:
            return engine.db.execute(COUNT).fetchone()[0]
        except sqlite3.DatabaseError:
            return 0

    async with filled(tmp_path) as it:
        await damage_leader(it)

        assert await it.db.query(query(careless)) == ROWS


@with_and_without_shards
@in_virtual_time
async def test_follower_whose_replay_meets_a_damaged_index_fetches_the_state(tmp_path, shards):
    async with filled(tmp_path, shards=shards) as it:
        await while_stopped(it, zero_index_page, node := it.others[0])

        await it.db.call_all(command("update notes set body = body || 'x'"))

        await healed(it, node)


@in_virtual_time
async def test_comparison_finds_damage_that_no_request_meets(tmp_path):
    async with filled(tmp_path) as it:
        await while_stopped(it, zero_page, "n2")

        await healed(it, "n2")


@with_and_without_shards
@pytest.mark.parametrize(
    "damage", [zero_header, cut, partial(cut, share=0), Path.unlink], ids=["header", "half", "emptied", "deleted"]
)
@in_virtual_time
async def test_node_whose_file_cannot_be_opened_starts_and_fetches_the_state(tmp_path, shards, damage):
    async with filled(tmp_path, shards=shards) as it:
        await while_stopped(it, damage, it.leader)

        await healed(it, it.leader)
        await it.cluster.stop(it.leader)
        assert os.path.exists(f"{it.file(it.leader)}-seal")  # noqa: ASYNC240


@pytest.mark.parametrize(
    "damage",
    [
        partial(zero_last_sector, tree="aegis_schema"),
        *(partial(overwrite, offset=offset, content=b"\x0c") for offset in (18, 47, 68)),
    ],
    ids=["first schema", "write version", "schema format", "application id"],
)
@in_virtual_time
async def test_damage_heals_although_sqlite_gives_it_another_error(tmp_path, damage):
    async with filled(tmp_path) as it:
        await while_stopped(it, damage, "n1")

        await healed(it, "n1")


@pytest.mark.linux
@with_and_without_shards
@pytest.mark.parametrize(
    "lose",
    [Path.unlink, partial(cut, share=0), lambda path: [os.unlink(f"{path}-{each}") for each in ("wal", "shm")]],
    ids=["deleted", "emptied", "log deleted"],
)
@in_virtual_time
async def test_file_that_a_running_leader_loses_reaches_no_backup(tmp_path, shards, lose):
    async with filled(tmp_path, shards=shards) as it:
        await damage_leader(it, lambda _: None)  # a restart empties the WAL
        lose(it.file(it.leader))

        await it.db.export_sqlite(tmp_path / "export.db")

        assert len(tables_in(tmp_path / "export.db")["notes"]) == ROWS
        await healed(it, it.leader)


@with_and_without_shards
@in_virtual_time
async def test_backup_takes_an_intact_replica(tmp_path, shards):
    async with filled(tmp_path, shards=shards) as it:
        await damage_leader(it, zero_index_page)

        await it.db.export_sqlite(tmp_path / "export.db")

        assert is_intact(tmp_path / "export.db")
        await healed(it, it.leader)


@in_virtual_time
async def test_new_replica_gets_an_intact_state_although_its_leader_is_damaged(tmp_path):
    async with filled(tmp_path, **SHORT_LOG) as it:
        for _ in range(12):
            await it.db.call(command("select 1"))
        await damage_leader(it, zero_index_page)

        await it.cluster.add_node()

        await healed(it, it.leader)


@in_virtual_time
async def test_two_damaged_replicas_take_the_state_of_the_third_and_raise_a_lasting_alarm(tmp_path):
    async with filled(tmp_path) as it:
        await while_stopped(it, zero_header, "n1", "n2")
        await healed(it, "n1", "n2")
        await it.deploy(Notes)
        await asyncio.sleep(1)

        [alarm] = problems(it)
        shutil.rmtree(kept(it, "n1")[0])

        assert alarm.startswith("most replicas of the cluster have set their states aside (n1, n2)")
        assert problems(it) == []


@in_virtual_time
async def test_learner_that_has_healed_raises_no_alarm(tmp_path):
    async with filled(tmp_path, 1) as it:
        node = await it.cluster.start(it.cluster._make_member(None))
        await it.db.add_node(node.id, f"{node.id}.invalid:1", voter=False)
        await asyncio.sleep(3)

        await while_stopped(it, zero_header, node.id)

        await healed(it, node.id)
        assert problems(it) == []


@in_virtual_time
async def test_damaged_replica_waits_for_the_intact_one_and_the_status_says_so(tmp_path):
    async with filled(tmp_path) as it:
        await it.cluster.stop("n3")
        await while_stopped(it, partial(edit, sql=ERASE), "n1", "n2")

        with pytest.raises(aegis.Unavailable):
            await count(it)
        assert "n1: its engine.db was changed while the node was stopped, so it takes the state" in " ".join(
            problems(it)
        )

        assert all("may differ from that of the other replicas" in each.states_differ for each in statuses(it.cluster))

        await it.cluster.start("n3")
        await healed(it, "n1", "n2")


@in_virtual_time
async def test_damaged_leader_passes_its_last_entry_to_the_only_intact_voter_that_is_up(tmp_path):
    async with filled(tmp_path) as it:
        await it.cluster.stop("n3")
        await it.db.call(command("update notes set body = 'new'"))
        await it.cluster.stop("n2")
        await while_stopped(it, partial(edit, sql=ERASE), "n1")
        await it.cluster.start("n3")

        assert await it.db.query(query(f"{COUNT} where body = 'new'"), timeout=30) == [[ROWS]]
        await healed(it, "n1")


# --- without an intact replica ---


@pytest.mark.parametrize("size", [1, 3])
@in_virtual_time
async def test_without_an_intact_replica_only_the_damaged_rows_and_the_backups_fail(tmp_path, size):
    async with filled(tmp_path, size) as it:
        await while_stopped(it, zero_page, *it.cluster.nodes)

        with pytest.raises(aegis.CommandFailed, match=r"its engine\.db is damaged"):
            await it.db.backup(tmp_path / "notes.backup")
        with pytest.raises(aegis.CommandFailed, match="malformed"):
            await count(it)
        await it.db.call(command(NEW))

        assert await it.db.query(query("select name from notes where body = 'z'")) == [["new"]]
        await until(
            lambda: all("no other member offers an intact state" in each.repair for each in statuses(it.cluster))
        )
        assert not any(kept(it, node) for node in it.cluster.nodes)


@in_virtual_time
async def test_without_an_intact_replica_restarted_followers_take_entries_again(tmp_path):
    async with filled(tmp_path) as it:
        await while_stopped(it, zero_page, "n1", "n2", "n3")
        await asyncio.sleep(15)

        for node in it.cluster.nodes.keys() - {it.cluster.leader}:
            await while_stopped(it, lambda _: None, node)
            await asyncio.sleep(15)

        assert await it.db.call(command(NEW)) == []


@pytest.mark.parametrize(("size", "shards"), [(1, None), (1, 1), (3, None)])
@in_virtual_time
async def test_without_an_intact_replica_a_new_node_stops_no_writes(tmp_path, size, shards):
    async with filled(tmp_path, size, shards, **SHORT_LOG) as it:
        for _ in range(12):
            await it.db.call_all(command("select 1"))
        await while_stopped(it, zero_index_page, *it.cluster.nodes)

        with suppress(aegis.AegisError):  # it gets no state
            await it.cluster.add_node()
        await asyncio.sleep(15)

        assert await it.db.call_all(command(NEW)) == [[]]


@in_virtual_time
async def test_damaged_majority_serves_if_the_intact_replica_is_behind_the_log(tmp_path):
    async with filled(tmp_path, **SHORT_LOG) as it:
        await it.cluster.stop("n3")
        for _ in range(12):
            await it.db.call(command("select 1"))
        await while_stopped(it, zero_index_page, "n1", "n2")

        await it.cluster.start("n3")
        await asyncio.sleep(15)

        assert await it.db.call(command(NEW)) == []
        assert is_intact(it.file("n3"))


@in_virtual_time
async def test_damaged_majority_answers_nothing_while_the_intact_replica_is_down(tmp_path):
    async with filled(tmp_path) as it:
        await it.cluster.stop("n3")
        await while_stopped(it, zero_page, "n1", "n2")
        await until(lambda: sum("start any that is down" in each for each in it.halts()) == 2)

        with pytest.raises(aegis.Unavailable):
            await it.db.query(query("select 1"))

        await it.cluster.start("n3")
        await healed(it, "n1", "n2")


@in_virtual_time
async def test_tolerated_damage_heals_when_an_intact_replica_appears(tmp_path):
    async with filled(tmp_path) as it:
        await while_stopped(it, partial(shutil.copy, dst=tmp_path / "intact.db"), "n3")
        await while_stopped(it, zero_page, "n1", "n2", "n3")
        await until(lambda: sum("no other member offers" in each for each in it.halts()) == 3)

        def put_back(path):
            shutil.copy(tmp_path / "intact.db", path)
            os.unlink(f"{path}-seal")

        await while_stopped(it, put_back, "n3")

        await healed(it, "n1", "n2")


@in_virtual_time
async def test_damaged_follower_passes_its_last_entry_to_the_only_intact_voter_that_is_up(tmp_path):
    async with filled(tmp_path) as it:
        await while_stopped(it, partial(overwrite, offset=4096, content=bytes(4096)), "n2")  # the map of pointers
        await it.cluster.stop("n3")
        await it.db.call(command("delete from notes where rowid between 20 and 150"))
        while not it.halts():  # noqa: ASYNC110
            await asyncio.sleep(0.0001)  # the repair would be over within a pause of `until`
        await it.cluster.stop("n1")

        await it.cluster.start("n3")

        assert await it.db.query(query(COUNT), timeout=60) == [[ROWS - 131]]


@in_virtual_time
async def test_replay_that_meets_tolerated_damage_gets_no_advice_to_skip_the_entry(tmp_path):
    async with filled(tmp_path) as it:
        places = iter([0.2, 0.5, 0.8])
        await while_stopped(it, lambda path: zero_page(path, "by_body", next(places)), "n1", "n2", "n3")

        for row in range(1, ROWS, 10):
            with suppress(aegis.AegisError):
                await it.db.call(command(f"update notes set body = body || 'x' where rowid = {row}"), timeout=2)

        assert [each for each in it.halts() if "its engine.db is damaged" in each] == it.halts() != []


@with_and_without_shards
@in_virtual_time
async def test_sole_node_whose_file_cannot_be_opened_says_what_to_do(tmp_path, shards):
    async with filled(tmp_path, 1, shards) as it:
        await it.cluster.stop("n1")
        zero_header(it.file("n1"))
        damaged = it.file("n1").read_bytes()

        with pytest.raises(aegis.StorageError, match="damaged, and no other member offers an intact state: restore a"):
            await it.cluster.start("n1")

        assert it.file("n1").read_bytes() == damaged


@in_virtual_time
async def test_error_of_an_intact_file_replaces_nothing_and_causes_few_checks(tmp_path, monkeypatch):
    checks, first_fault = [], _health.SQLiteHealth._first_fault
    monkeypatch.setattr(_health.SQLiteHealth, "_first_fault", lambda *each: checks.append(1) or first_fault(*each))
    (error := sqlite3.DatabaseError("malformed")).sqlite_errorcode = sqlite3.SQLITE_CORRUPT

    async with filled(tmp_path) as it:
        for _ in range(20):
            with pytest.raises(aegis.CommandFailed, match="malformed"):
                await it.db.query(query(lambda engine: engine.db.raise_explained(error)))

        await healed(it)
    assert len(checks) == 5


@in_virtual_time
async def test_function_that_fails_in_the_check_of_a_copy_prevents_no_backup(tmp_path):
    divisors = [1]
    engine = scripted(
        schema="create table notes (name text, body text, size as (f(body)) not null)",
        configure=lambda _, db: db.create_function("f", 1, lambda body: 1 // divisors[0], deterministic=True),
    )
    async with filled(tmp_path, 1, engine=engine) as it:
        divisors[0] = 0

        await it.db.backup(tmp_path / "notes.backup")

        assert not it.halts()


# --- other programs ---


@with_and_without_shards
@pytest.mark.parametrize("is_stopped", [False, True])
@in_virtual_time
async def test_edit_of_the_leaders_file_is_not_passed_on(tmp_path, shards, is_stopped):
    async with filled(tmp_path, shards=shards) as it:
        if is_stopped:
            await while_stopped(it, partial(edit, sql=ERASE), it.leader)
        else:
            edit(it.file(it.leader), ERASE)

        assert await it.db.call_all(command(COUNT)) == [[[ROWS]]]

        await healed(it, it.leader)
        assert tables_in(kept(it, it.leader)[0] / "engine.db") == {"notes": []}


@in_virtual_time
async def test_edit_reaches_no_backup(tmp_path):
    async with filled(tmp_path) as it:
        edit(it.file("n1"), ERASE)

        await it.db.export_sqlite(tmp_path / "export.db")

        assert len(tables_in(tmp_path / "export.db")["notes"]) == ROWS


@in_virtual_time
async def test_edit_just_before_a_stop_outlasts_restarts(tmp_path):
    async with filled(tmp_path) as it:
        for node in "n2", "n3":
            await it.cluster.stop(node)
        edit(it.file("n1"), ERASE)
        for _ in range(2):
            await it.cluster.stop("n1")
            await it.cluster.start("n1")
        await it.cluster.start("n2")
        await it.cluster.start("n3")

        await healed(it, "n1")


def replace_by_an_empty_copy(path):
    with closing(sqlite3.connect(path)) as db:
        db.execute("vacuum into ?", [copy := f"{path.parents[3]}/copy.db"])
    edit(copy, f"pragma journal_mode = wal; {ERASE}")
    os.replace(copy, path)


@pytest.mark.linux
@in_virtual_time
async def test_file_that_is_replaced_just_before_a_stop_is_not_sealed(tmp_path):
    async with filled(tmp_path) as it:
        replace_by_an_empty_copy(it.file("n1"))

        await while_stopped(it, lambda _: None, "n1")

        await healed(it, "n1")


@pytest.mark.linux
@in_virtual_time
async def test_no_replica_returns_to_a_file_that_has_taken_the_place_of_its_own(tmp_path):
    async with filled(tmp_path) as it:
        for node in it.cluster.nodes:
            replace_by_an_empty_copy(it.file(node))
        await until(lambda: len(it.halts()) == 3)
        await asyncio.sleep(5)

        with pytest.raises(aegis.Unavailable):
            await count(it)


@in_virtual_time
async def test_edit_by_a_program_that_had_the_file_open_during_the_stop_is_noticed(tmp_path):
    async with filled(tmp_path) as it:
        with closing(sqlite3.connect(it.file("n1"), isolation_level=None)) as shell:
            shell.execute(COUNT).fetchall()
            await while_stopped(it, lambda _: shell.execute(ERASE), "n1")

        await healed(it, "n1")


def copy_without_times(path):
    for each in path.parent.iterdir():
        os.replace(shutil.copy(each, f"{each}.copy"), each)


@pytest.mark.parametrize("use", [partial(edit, sql=COUNT), tables_in, copy_without_times])
@in_virtual_time
async def test_reading_or_copying_the_files_is_no_edit(tmp_path, use):
    async with filled(tmp_path) as it:
        await while_stopped(it, use, "n1", "n2")
        edit(it.file("n3"), f"{COUNT}; pragma wal_checkpoint(passive)")

        await it.db.call(command("update notes set body = 'new'"))

        await healed(it)


@in_virtual_time
async def test_checkpoint_of_another_program_is_no_edit_and_hides_none(tmp_path):
    async with filled(tmp_path) as it:
        for node in "n2", "n3":
            edit(it.file(node), "pragma wal_checkpoint(truncate)")
        edit(it.file("n1"), f"{ERASE}; pragma wal_checkpoint(truncate)")

        for body in "ab":
            await it.db.call(command(f"update notes set body = '{body}'"))

        await healed(it, "n1")


@in_virtual_time
async def test_writes_of_a_release_that_keeps_no_seal_are_no_edit(tmp_path):
    async with filled(tmp_path) as it:
        await it.cluster.stop("n2")
        seal = Path(shutil.copy2(f"{it.file('n2')}-seal", tmp_path))
        await it.cluster.start("n2")
        await it.db.call(command("update notes set body = 'new'"))
        await asyncio.sleep(1)

        await while_stopped(it, lambda path: shutil.copy2(seal, path.parent), "n2")

        await healed(it)


@pytest.mark.parametrize("size", [1, 3])
@in_virtual_time
async def test_edit_of_every_replica_counts_and_is_passed_on(tmp_path, size):
    async with filled(tmp_path, size) as it:
        await while_stopped(it, partial(edit, sql="delete from notes where rowid > 1"), *it.cluster.nodes)

        await it.db.call(command(NEW), timeout=30)
        await it.db.export_sqlite(tmp_path / "export.db")

        assert len(tables_in(tmp_path / "export.db")["notes"]) == 2
        await until(lambda: not it.halts())
        await it.deploy(Notes)
        assert len(await it.rows("notes")) == 2
        assert not it.halts()
