"""A client that was made before a fork works in each child, and continues to work in the parent."""

import subprocess
import sys

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from tests.support.free_ports import addresses
from tests.support.variants import long

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs a fork that is safe with threads")

PROGRAM = """
import asyncio, gc, os, sys
import aegis_replication as aegis, aegis_replication.cluster
from aegis_replication import sync

url, api, is_used = sys.argv[1], sys.argv[2], sys.argv[3] == "True"
db = (sync if api == "sync" else aegis).connect(url, timeout=60)
visits, loops = db.crdt("visits", "PNCounter"), {}

def run(result):
    if api == "sync":
        return result
    if os.getpid() not in loops:
        loops[os.getpid()] = asyncio.new_event_loop()
    return loops[os.getpid()].run_until_complete(result)

def work():
    gc.collect()
    try:
        run(db.increment("count"))
    except aegis.errors.ConfigError as error:
        return print(error, flush=True)
    run(visits.increment())
    assert run(db.get("count", replica="any"))

def fork(generations):
    if child := os.fork():
        assert os.waitpid(child, 0)[1] == 0
        return
    work()
    if generations > 1:
        fork(generations - 1)
    run(db.close())
    sys.exit()

if is_used:
    work()
if sys.argv[4:]:
    with sync.connect(url, timeout=60) as operator:
        operator.manage(aegis.cluster.EnableShards(aegis.Sharding(shard_count=2, replication_factor=1)))
fork(1)
fork(1 if url.startswith("grpc") else 2)
work()
print(int(run(db.get("count")).value), run(visits.value()))
run(db.close())
"""


def run_program(scheme: str, api: str, is_used: bool, *flags: str, **options: object) -> list[str]:
    """Run PROGRAM against a new node, and return the lines that it prints."""
    (listen,) = addresses(1)
    words = ["-W", "ignore::DeprecationWarning", "-c", PROGRAM, f"{scheme}://{listen}", api, str(is_used), *flags]
    with sync.open(listen=listen, **options):
        done = subprocess.run([sys.executable, *words], capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()


@pytest.mark.parametrize("api", ["sync", *long("async")])
@pytest.mark.parametrize(("is_used", "is_sharded"), [(True, True), *long((False, False), (True, False))])
def test_every_write_of_parent_children_and_grandchild_counts_once(api: str, is_used: bool, is_sharded: bool) -> None:
    shards = aegis.Sharding(strategy="range", replication_factor=1) if is_sharded else None

    assert run_program("aegis", api, is_used, shards=shards) == ["5 5" if is_used else "4 4"]


@pytest.mark.long
@pytest.mark.parametrize("api", ["sync", "async"])
def test_parent_and_children_continue_after_the_cluster_has_gained_shards(api: str) -> None:
    assert run_program("aegis", api, True, "enable shards") == ["5 5"]


@pytest.mark.long
def test_grpc_client_works_in_children_unless_the_parent_has_used_grpc() -> None:
    pytest.importorskip("grpc")

    unused = run_program("grpc", "sync", False, transport="grpc")
    *refusals, counts = run_program("grpc", "sync", True, transport="grpc")

    assert (unused, counts) == (["3 3"], "2 2")
    assert ["fork first" in line for line in refusals] == [True, True]
