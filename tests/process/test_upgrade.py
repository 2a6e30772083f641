"""Tests of rolling upgrades under load. The older release is usually this one, limited to an older format."""

import asyncio
import os
import shutil
import subprocess
import sys
import time
from collections import ChainMap
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, partial
from pathlib import Path

import pytest

import aegis_replication as aegis
from aegis_replication._tools.harness.processes import LocalProcesses, NodeProcess, ask_status, local_sharding
from aegis_replication.cluster import Cluster
from aegis_replication.crdt import ORSet, PNCounter
from aegis_replication.errors import Unavailable
from aegis_replication.log import FORMAT_HIGHEST
from tests.process import counting_engines, marked_counters
from tests.support.copies import compare_replicas
from tests.support.disk_extra import needs_rocksdict
from tests.support.waiting import start_all

pytestmark = pytest.mark.usefixtures("small_segments")

HUNG_SECONDS = 60.0
SEED = 20261124
HELD_BACK = "AEGIS_RAFT__FORMAT_HIGHEST"
BEFORE = str(FORMAT_HIGHEST - 1)
TOO_OLD = "d1752d1c"  # 0.10.0
# The commit and the entry format of each release that can run beside this one.
EARLIER = {
    "0.11.0": ("8b5f385c", 16),
}
ENGINES = {"plain": "counting_engines:Plain", "transactional": "counting_engines:Transactional"}
LAST = "0.11.0"  # the last release with the previous entry format
MACHINES = {"accounts": "sqlite_machine:accounts", "tables": "counting_tables:Tables", **ENGINES}


async def until(what: str, is_true) -> None:
    deadline = time.monotonic() + HUNG_SECONDS
    while not await asyncio.to_thread(is_true):
        assert time.monotonic() < deadline, f"hung: {what}"
        await asyncio.sleep(0.02)


def first_group(node: NodeProcess) -> dict:
    """Return the status of the node's only group, or of its catalog if it has shards."""
    groups = ask_status(node.client_address)["groups"]
    return groups[min(groups, key=int)]


def group_of(node: NodeProcess) -> dict:
    """Return the node's group status once it responds. Other nodes may already serve while it starts."""
    deadline = time.monotonic() + HUNG_SECONDS
    while True:
        try:
            return first_group(node)
        except Unavailable:
            assert time.monotonic() < deadline, f"hung: {node.client_address} does not answer"
            time.sleep(0.02)


def formats(cluster: LocalProcesses) -> set[int]:
    return {group_of(node)["format"] for node in cluster.nodes.values()}


def has_applied(node: NodeProcess, index: int) -> bool:
    try:
        return first_group(node)["applied_index"] >= index
    except Unavailable:
        return False


def upgrade(cluster: LocalProcesses, name: str) -> None:
    del cluster.nodes[name].environment[HELD_BACK]
    restart(cluster, name)


def switch_release(cluster: LocalProcesses, name: str, source: Path) -> None:
    """Upgrade a node that runs the release in `source`, or roll any other node back to it."""
    if not cluster.nodes[name].environment.pop("PYTHONPATH", None):
        cluster.nodes[name].environment["PYTHONPATH"] = str(source)
    restart(cluster, name)


def restart(cluster: LocalProcesses, name: str, *, kills: bool = False) -> None:
    node = cluster.nodes[name]
    if kills:
        node.kill()
    else:
        node.terminate()
    reached = group_of(cluster.nodes[cluster.wait_leader()])["committed_index"]
    node.start()
    deadline = time.monotonic() + HUNG_SECONDS
    while not has_applied(node, reached):
        assert time.monotonic() < deadline, f"hung: {name} catches up"
        time.sleep(0.02)


def refused(node: NodeProcess) -> str:
    """Start the node as the older release, and return what it prints when it exits."""
    node.environment[HELD_BACK] = BEFORE
    said = node.log_path.stat().st_size if node.log_path.exists() else 0
    node.start()
    assert node.process is not None
    assert node.process.wait(HUNG_SECONDS) == 1
    del node.environment[HELD_BACK]
    return node.log_path.read_bytes()[said:].decode().splitlines()[-1]


async def test_rolling_upgrade_under_load_succeeds_and_prevents_downgrade(cluster_of, loaded):
    cluster = cluster_of()
    for node in cluster.nodes.values():
        node.environment[HELD_BACK] = BEFORE
    await asyncio.to_thread(start_all, cluster)

    async with loaded(cluster, SEED) as load:
        for name in sorted(cluster.nodes):
            await load.wait_more(200)
            assert await asyncio.to_thread(formats, cluster) == {FORMAT_HIGHEST - 1}, f"before {name} can do more"
            await asyncio.to_thread(upgrade, cluster, name)
        await until("all write the new format", lambda: formats(cluster) == {FORMAT_HIGHEST})
        index = (await asyncio.to_thread(group_of, cluster.nodes["n1"]))["configuration_index"]
        await load.wait_more(200)

        await asyncio.to_thread(cluster.nodes["n3"].kill)
        said = await asyncio.to_thread(refused, cluster.nodes["n3"])
        joining = cluster.add("n4")
        said_joining = await asyncio.to_thread(refused, joining)
        await asyncio.to_thread(cluster.forget, "n4")

        await load.wait_more(200)
        await asyncio.to_thread(cluster.nodes["n3"].start)
        await until("n3 is back", lambda: has_applied(cluster.nodes["n3"], index))
        load.end()
        lost = await load.find_lost()

    print(f"seed {SEED}: {load.acknowledged} acknowledged")
    assert lost == []
    assert f"writes format {FORMAT_HIGHEST}, but this node supports formats only up to {BEFORE}" in said
    assert f"writes format {FORMAT_HIGHEST}, but this node supports formats only up to {BEFORE}" in said_joining
    shown = await asyncio.to_thread(group_of, cluster.nodes["n3"])
    assert (shown["format"], shown["configuration_index"]) == (FORMAT_HIGHEST, index), "raised once"
    await asyncio.to_thread(cluster.wait_caught_up)
    assert set((await asyncio.to_thread(cluster.stop)).values()) == {0}
    assert compare_replicas({name: node.directory for name, node in cluster.nodes.items()}).equal


@pytest.fixture(scope="module")
def unpack_release(tmp_path_factory) -> Callable[[str], Path]:
    """A function that returns a directory with the source and the examples of a commit."""

    @cache
    def unpack(commit: str) -> Path:
        folder = tmp_path_factory.mktemp(commit)
        archive = folder / "release.tar"
        command = ["git", "-C", Path(__file__).parents[2], "archive", "-o", archive, commit, "src", "examples"]
        if subprocess.run(command, check=False, capture_output=True).returncode:
            pytest.skip(f"this copy of the repository lacks the commit {commit}")
        subprocess.run(["tar", "-xf", archive, "-C", folder], check=True)
        return folder

    return unpack


@pytest.mark.long
@pytest.mark.tcp_only
async def test_release_before_the_previous_format_is_refused_and_upgraded_with_all_nodes_stopped(
    tmp_path, unpack_release
):
    old = {"PYTHONPATH": str(unpack_release(TOO_OLD) / "src")}
    with LocalProcesses(tmp_path / "cluster", environment=old) as cluster:

        def run_old_client(*words: str) -> bytes:
            command = [sys.executable, "-m", "aegis_replication", *words, "--endpoints", cluster.endpoints]
            return subprocess.run(
                [*command, "--timeout", "60"], env=os.environ | old, check=True, capture_output=True
            ).stdout

        for node in cluster.nodes.values():
            node.start()
        await asyncio.to_thread(run_old_client, "kv", "put", "key", "old")
        with pytest.raises(aegis.Refused, match="upgrade the nodes first"):
            async with aegis.connect(cluster.url, timeout=HUNG_SECONDS) as db:
                await db.get("key")

        (first := cluster.nodes["n1"]).terminate()
        del first.environment["PYTHONPATH"]
        first.start()
        await until(
            "n1 names the remedy", lambda: b"stop all nodes and upgrade them all" in first.log_path.read_bytes()
        )
        assert b"old" in await asyncio.to_thread(run_old_client, "kv", "get", "key")

        for node in cluster.nodes.values():
            node.terminate()
            node.environment.pop("PYTHONPATH", None)
        await asyncio.to_thread(start_all, cluster)
        async with aegis.connect(cluster.url, timeout=HUNG_SECONDS) as db:
            assert (await db.get("key")).value == b"old"


@contextmanager
def counting(url: str, kind: str, version: str, *paths: Path) -> Iterator[Callable[[], None]]:
    """Run counting_client.py with `paths` as its PYTHONPATH, and yield a function that waits for more of its writes."""
    log = Path(f"client-{version}.log")
    command = [sys.executable, "-P", Path(__file__).with_name("counting_client.py"), url, kind, version]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, paths))}

    def wait_more() -> None:
        target, deadline = log.stat().st_size + 10, time.monotonic() + HUNG_SECONDS
        while log.stat().st_size < target:
            assert time.monotonic() < deadline, f"the client of {version} has stopped writing"
            time.sleep(0.02)

    with log.open("wb") as out, subprocess.Popen(command, stdin=subprocess.PIPE, stdout=out, env=environment) as client:
        yield wait_more
    assert (client.returncode, log.read_text().split()[0]) == (0, version)


def replica_formats(cluster: LocalProcesses) -> set[int]:
    answers = cluster.status(timeout=HUNG_SECONDS).values()
    return {group["format"] for answer in answers if answer for group in answer["groups"].values()}


@pytest.mark.long
@pytest.mark.tcp_only
@pytest.mark.parametrize(
    ("version", "kind", "shards"),
    [
        ("0.11.0", "tables", None),
        ("0.11.0", "keys", None),
        ("0.11.0", "keys", 3),
        ("0.11.0", "accounts", None),
        ("0.11.0", "plain", None),
        ("0.11.0", "transactional", 3),
    ],
)
async def test_clients_of_both_releases_keep_writing_through_a_rolling_upgrade(
    version, kind, shards, tmp_path, monkeypatch, unpack_release
):
    commit, old_format = EARLIER[version]
    source, examples = unpack_release(commit) / "src", unpack_release(commit) / "examples"
    monkeypatch.chdir(examples)  # upgraded nodes also run the released machine
    environment = {"PYTHONPATH": str(source)}
    if kind in (*ENGINES, "tables"):
        for module in "counting_engines.py", "counting_tables.py":
            shutil.copy(Path(__file__).with_name(module), examples)
        environment["AEGIS_RAFT__SNAPSHOT_THRESHOLD"] = "300"  # so that each release starts from the other's snapshots
    with LocalProcesses(
        tmp_path / "cluster",
        sharding=local_sharding(shards, 3),
        options=["--state-machine", MACHINES[kind]] if kind in MACHINES else [],
        environment=environment,
    ) as cluster:
        cluster.start_and_wait()
        cluster.wait_caught_up()
        with (
            counting(cluster.url, kind, version, source, examples) as wait_for_old_client,
            counting(cluster.url, kind, aegis.__version__, examples) as wait_for_new_client,
        ):
            # The second step for n1 is a rollback, which is possible for as long as n3 is old.
            for name in ("n1", "n2", "n1", "n3", "n1"):
                wait_for_old_client()
                wait_for_new_client()
                await until("all write the old format", lambda: replica_formats(cluster) == {old_format})
                switch_release(cluster, name, source)
            await until("all write the new format", lambda: replica_formats(cluster) == {FORMAT_HIGHEST})
            wait_for_old_client()
            wait_for_new_client()

        assert set(cluster.stop().values()) == {0}
    assert not [*tmp_path.glob("cluster/*/machines/outvoted/*")]


def last_release(source: Path) -> dict[str, str]:
    """Return the environment of a node that runs the last release, and can be rolled back to it after an upgrade."""
    return {"PYTHONPATH": str(source), HELD_BACK: str(EARLIER[LAST][1])}


def versions(cluster: LocalProcesses) -> list[str | None]:
    return [report.version for report in cluster.reports(timeout=HUNG_SECONDS).values()]


def upgrade_and_rollback() -> Iterator[tuple[str, list[str]]]:
    """Yield the node that changes its release next, and the versions of all three nodes afterwards."""
    running = dict.fromkeys(("n1", "n2", "n3"), LAST)
    for version in (aegis.__version__, LAST):
        for name in running:
            running[name] = version
            yield name, list(running.values())


async def grow_until_split(db, load) -> None:
    """Write large values until a further split has begun. `load` verifies them with its own writes."""
    before = overview = await Cluster(db).shards()
    async with asyncio.timeout(HUNG_SECONDS):
        while overview.splits == before.splits and set(overview.splitting) <= set(before.splitting):
            key = b"large/%08d" % load.acknowledged
            await db.put(key, value := key * 1000)
            load.written[key] = value
            overview = await Cluster(db).shards()


@pytest.mark.long
@pytest.mark.extended
@pytest.mark.tcp_only
@pytest.mark.parametrize("strategy", ["hash", "range"])
@pytest.mark.parametrize("store", ["memory", pytest.param("disk", marks=needs_rocksdict)])
async def test_upgrade_and_rollback_during_splits_keep_every_acknowledged_write(
    store, strategy, tmp_path, loaded, unpack_release
):
    source = unpack_release(EARLIER[LAST][0]) / "src"
    sharding = aegis.Sharding(strategy=strategy, shard_count=1, split_bytes=512 * 1024)
    with LocalProcesses(
        tmp_path / "cluster", sharding=sharding, store=store, environment=last_release(source)
    ) as cluster:
        await asyncio.to_thread(cluster.start_and_wait)

        async with loaded(cluster, SEED) as load, aegis.connect(cluster.url, timeout=HUNG_SECONDS) as db:
            for name, expected in upgrade_and_rollback():
                before = await Cluster(db).shards()
                await grow_until_split(db, load)
                await asyncio.to_thread(switch_release, cluster, name, source)
                await grow_until_split(db, load)
                await until("the splits end", lambda: (overview := cluster.overview()) and not overview.splitting)
                await load.wait_more(100)
                assert (await Cluster(db).shards()).splits > before.splits
                assert await asyncio.to_thread(versions, cluster) == expected
            await load.finish()
            await Cluster(db).wait_at_rest(timeout=HUNG_SECONDS)

            assert await load.find_lost() == []
        assert set(cluster.stop().values()) == {0}


def votes_for_keys(cluster: LocalProcesses, name: str) -> bool:
    """Return whether the node is a voter of its only group, or of a shard."""
    report = cluster.reports([name]).get(name)
    groups = report.groups.values() if report else ()
    return any(name in group.voters for group in groups if not (cluster.sharding and group is report.home))


@pytest.mark.long
@pytest.mark.extended
@pytest.mark.tcp_only
@pytest.mark.parametrize("joiner_version", [LAST, aegis.__version__])
@pytest.mark.parametrize("shards", [None, 2])
async def test_upgrade_and_rollback_during_joins_keep_every_acknowledged_write(
    shards, joiner_version, tmp_path, loaded, unpack_release
):
    """A fourth node joins during each restart, and leaves before the next one."""
    source = unpack_release(EARLIER[LAST][0]) / "src"
    sharding = shards and aegis.Sharding(shard_count=shards, adaptive=False)  # or a busy shard may split
    environment = last_release(source) | {"AEGIS_RAFT__SNAPSHOT_THRESHOLD": "300"}
    with LocalProcesses(tmp_path / "cluster", sharding=sharding, environment=environment) as cluster:
        await asyncio.to_thread(cluster.start_and_wait)

        async with loaded(cluster, SEED) as load, aegis.connect(cluster.url, timeout=HUNG_SECONDS) as db:
            for number, (name, expected) in enumerate(upgrade_and_rollback(), 4):
                await load.wait_more(100)
                joiner = cluster.add(f"n{number}")
                joiner.environment["PYTHONPATH"] = str(source)
                if joiner_version != LAST:
                    del joiner.environment["PYTHONPATH"]
                joiner.start()
                await asyncio.to_thread(switch_release, cluster, name, source)
                await until(f"{joiner.node} votes for keys", partial(votes_for_keys, cluster, joiner.node))
                await load.wait_more(100)
                assert await asyncio.to_thread(versions, cluster) == [*expected, joiner_version]

                if shards:
                    await Cluster(db).decommission(joiner.node, timeout=HUNG_SECONDS)
                else:
                    await db.remove_node(joiner.node, timeout=HUNG_SECONDS)
                cluster.forget(joiner.node)
            await load.finish()

            assert await load.find_lost() == []
        assert set(cluster.stop().values()) == {0}


async def update_objects(db, load) -> tuple[int, int]:
    """Update a counter and a set for as long as `load` runs. Return the acknowledged and the attempted increments."""
    counter, elements = db.crdt("counter", PNCounter), db.crdt("set", ORSet)
    acknowledged = attempted = 0
    while not load.running.done():
        attempted += 1
        with suppress(aegis.OutcomeUnknown):  # its node has stopped before it replied
            await counter.increment()
            await elements.add(acknowledged)
            acknowledged += 1
        await asyncio.sleep(0.01)
    return acknowledged, attempted


@pytest.mark.long
@pytest.mark.extended
@pytest.mark.tcp_only
@pytest.mark.parametrize("shards", [None, 2])
async def test_upgrade_and_rollback_during_replacements_keep_all_writes_and_objects(
    shards, tmp_path, loaded, unpack_release
):
    """The third voter is replaced during each restart of another, by a node of the release that this one gets."""
    source = unpack_release(EARLIER[LAST][0]) / "src"
    sharding = shards and aegis.Sharding(shard_count=shards, adaptive=False)
    with LocalProcesses(tmp_path / "cluster", sharding=sharding, environment=last_release(source)) as cluster:
        await asyncio.to_thread(cluster.start_and_wait)
        third_first = ",".join(node.client_address for node in reversed(cluster.nodes.values()))

        async with loaded(cluster, SEED) as load, aegis.connect(third_first, timeout=HUNG_SECONDS) as db:
            updating, new = asyncio.create_task(update_objects(db, load)), aegis.__version__
            steps = ("n1", [new, LAST]), ("n2", [new, new]), ("n1", [LAST, new]), ("n2", [LAST, LAST])
            for number, (name, expected) in enumerate(steps, 3):
                await load.wait_more(100)
                old, joiner, version = f"n{number}", cluster.add(f"n{number + 1}"), expected[name == "n2"]
                await db.crdt("origins", ORSet, node=old).add(old)
                joiner.options = [*cluster.nodes["n1"].options, "--learner"]
                joiner.environment["PYTHONPATH"] = str(source)
                if version != LAST:
                    del joiner.environment["PYTHONPATH"]
                joiner.start()
                await db.replace_node(old, joiner.node, joiner.peer_address, wait=False)
                await asyncio.to_thread(switch_release, cluster, name, source)
                await db.replace_node(old, joiner.node, joiner.peer_address)
                if shards:
                    await Cluster(db).wait_at_rest(timeout=HUNG_SECONDS)
                cluster.forget(old)
                assert await asyncio.to_thread(versions, cluster) == [*expected, version]
            await load.finish()
            acknowledged, attempted = await updating

            assert await load.find_lost() == []
            for node in cluster.nodes:
                count, elements, origins = [
                    await db.crdt(*named, node=node).value(consistency="all")
                    for named in (("counter", PNCounter), ("set", ORSet), ("origins", ORSet))
                ]
                assert 0 < acknowledged <= count <= attempted
                assert elements >= {*range(acknowledged)}
                assert origins == {"n3", "n4", "n5", "n6"}
        assert set(cluster.stop().values()) == {0}


async def count_by_marks(db, expected: int) -> None:
    """Increment some counters singly and others as a batch, without `key=`, and check that all reach `expected`."""
    for name in ("a", "b", "c", "d"):
        assert await db.call(marked_counters.Increment(name)) == expected
        assert await db.query(marked_counters.Count(name)) == expected
    names = [f"{number}/batch" for number in range(16)]
    parts = await db.call_batch(marked_counters.IncrementMany(names))
    assert (len(parts), sum(parts)) == (2, len(names))
    assert ChainMap(*await db.query_batch(marked_counters.CountMany(names))) == dict.fromkeys(names, expected)


@pytest.mark.long
@pytest.mark.tcp_only
async def test_adding_marks_by_a_rolling_deploy_keeps_every_acknowledged_write(tmp_path, monkeypatch, unpack_release):
    release = unpack_release(EARLIER[LAST][0])
    source, examples = release / "src", release / "examples"
    monkeypatch.chdir(examples)
    for module in (counting_engines, marked_counters):
        shutil.copy(module.__file__, examples)
    with LocalProcesses(
        tmp_path / "cluster",
        sharding=local_sharding(2, 3),
        options=["--state-machine", "marked_counters:Counters"],
        environment={"PYTHONPATH": str(source), "AEGIS_RAFT__SNAPSHOT_THRESHOLD": "1000000"},
    ) as cluster:
        cluster.start_and_wait()
        cluster.wait_caught_up()
        async with aegis.connect(cluster.url, timeout=HUNG_SECONDS) as db:
            shard_of = (await db.shard_map()).shard_for_key
            wrong_key = next(key for key in map(str, range(100)) if shard_of(key) != shard_of("stray"))
            misroute = partial(db.call, counting_engines.Increment("stray"), key=wrong_key)
            assert await misroute() == 1

            rounds = 0
            with counting(cluster.url, "plain", LAST, source, examples) as wait_for_old_client:

                def deploy() -> None:
                    wait_for_old_client()
                    for name in sorted(cluster.nodes):
                        del cluster.nodes[name].environment["PYTHONPATH"]
                        restart(cluster, name, kills=True)  # after a clean stop, it wouldn't replay its log
                        wait_for_old_client()

                deploying = asyncio.create_task(asyncio.to_thread(deploy))
                try:
                    while not deploying.done():
                        rounds += 1
                        await count_by_marks(db, rounds)
                finally:
                    await deploying  # or its thread could start a node after the cluster has stopped
            await count_by_marks(db, rounds + 1)

            with pytest.raises(aegis.InvalidCommand, match="stray"):
                await misroute()
            assert ChainMap(*await db.query_all(marked_counters.Misplaced())) == {"stray": 1}

        answers = cluster.status(timeout=HUNG_SECONDS).values()
        groups = [answer["groups"][str(shard_of(wrong_key).id)] for answer in answers]
        assert {group["snapshot_index"] for group in groups} == {0}, "each node has replayed the misrouted command"
        assert set(cluster.stop().values()) == {0}
