"""A client that was made before a fork works in each child, and continues to work in the parent."""

import subprocess
import sys
from pathlib import Path

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from tests.support.free_ports import addresses
from tests.support.variants import long

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs a fork that is safe with threads")

ROOT = Path(__file__).parents[2]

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


def run_program(
    scheme: str, api: str, is_used: bool, *flags: str, program: str = PROGRAM, **options: object
) -> list[str]:
    """Run `program` against a new node, and return the lines that it prints."""
    (listen,) = addresses(1)
    words = ["-W", "ignore::DeprecationWarning", "-c", program, f"{scheme}://{listen}", api, str(is_used), *flags]
    with sync.open(listen=listen, **options):
        done = subprocess.run(
            [sys.executable, *words], cwd=ROOT, capture_output=True, text=True, timeout=120, check=False
        )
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


WITHOUT_HOOKS = """
import asyncio, os, sys, threading, traceback
import aegis_replication as aegis
from aegis_replication import sync
from tests.support.forks import fork_in_c

url, api = sys.argv[1:3]
db = (sync if api == "sync" else aegis).connect(url, timeout=60)
visits, jobs, mutex = db.crdt("visits", "PNCounter"), db.queue("jobs", int), db.lock("mutex")
loops = {}

def run(result):
    if api == "sync":
        return result
    if os.getpid() not in loops:
        loops[os.getpid()] = asyncio.new_event_loop()
    return loops[os.getpid()].run_until_complete(result)

def block(manager):
    async def hold():
        async with manager:
            pass
    if api == "async":
        return run(hold())
    with manager:
        pass

def from_threads():
    threads = [threading.Thread(target=db.increment, args=["threads"]) for _ in range(4 if api == "sync" else 0)]
    [thread.start() for thread in threads]
    [thread.join() for thread in threads]

def reuse_descriptors():
    numbers = [int(name) for name in os.listdir("/proc/self/fd") if int(name) > 2]
    sockets = [each for each in numbers if os.path.exists(f"/proc/self/fd/{each}")]
    own = os.open(sys.executable, os.O_RDONLY)
    [os.dup2(own, each) for each in sockets if each != own]
    run(db.get("count"))
    assert all(os.path.samestat(os.fstat(each), os.fstat(own)) for each in sockets)

FIRST_CALLS = {
    "put": lambda: run(db.put("key", "value")),
    "get": lambda: run(db.get("count")),
    "get_many": lambda: run(db.get_many(["count"])),
    "list": lambda: run(db.list()),
    "transact": lambda: run(db.transact(lambda tx: tx.put("key", "value"))),
    "transaction": lambda: block(db.transaction()),
    "snapshot": lambda: block(db.snapshot()),
    "lease": lambda: block(db.lease()),
    "lock": lambda: block(mutex),
    "watch": lambda: block(db.watch("key")),
    "crdt": lambda: run(visits.increment()),
    "queue": lambda: run(jobs.put(1)),
    "members": lambda: run(db.members()),
    "status": lambda: run(db.status()),
    "backup": lambda: run(db.backup(os.path.join(sys.argv[4], str(os.getpid())))),
    "threads": from_threads,
    "descriptors": reuse_descriptors,
}

for _ in range(20):  # enough for a socket of the caller's own
    run(db.increment("count"))
for call in [*FIRST_CALLS.values()][:-1]:
    call()
for name, call in {**FIRST_CALLS, "close": lambda: run(db.close())}.items():
    if child := fork_in_c():
        assert os.waitpid(child, 0)[1] == 0, name
        run(db.increment("count"))
        continue
    try:
        call()
        if name != "close":
            run(db.increment("count"))
    except BaseException:
        print(name, traceback.format_exc(), file=sys.stderr, flush=True)
    os._exit(0)
print(int(run(db.get("count")).value) - 20 - 2 * len(FIRST_CALLS) - 1, run(visits.value()), run(jobs.stats()).waiting)
run(db.close())
"""


@pytest.mark.long
@pytest.mark.parametrize("api", ["sync", *long("async")])
def test_any_first_call_works_in_a_child_that_was_forked_without_pythons_hooks(api: str, tmp_path: Path) -> None:
    assert run_program("aegis", api, False, str(tmp_path), program=WITHOUT_HOOKS) == ["0 2 2"]


EMBEDDED = """
import asyncio, logging, os, sys
import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication.state_machine.commands import Put
from tests.support.forks import fork_in_c

logging.getLogger("aegis.storage").setLevel(logging.ERROR)  # one slow flush causes a warning

def in_child(call):
    if child := fork_in_c():
        assert os.waitpid(child, 0)[1] == 0
        return
    try:
        print(call())
    except aegis.errors.InvalidArgument as error:
        is_named = f"process {os.getppid()}" in str(error) and ("listen=" in str(error) or "stream" in str(error))
        print("refused" if is_named else error)
    sys.stdout.flush()
    os._exit(0)

def held_files(call):
    call()
    links = [os.path.realpath(f"/proc/self/fd/{number}") for number in os.listdir("/proc/self/fd")]
    return [link for link in links if link.startswith(sys.argv[1])]

run = asyncio.new_event_loop().run_until_complete
db, node = aegis.open(), aegis.RaftNode(aegis.RaftConfig(), cluster="forked")
for step in db.start(), db.put("key", "value"), db.get("key"), node.start(), node.wait_leader(timeout=60):
    run(step)
in_child(lambda: run(db.get("key")))
in_child(lambda: run(db.put("key", "other")))
in_child(lambda: run(node.propose(Put(b"key", b"other"))))
events = db.events()
for call in db.wait_failed, db.start, db.node.wait_failed, node.wait_leader, node.start, events.__anext__:
    in_child(lambda: run(call()))
in_child(db.events)
in_child(lambda: next(events))
in_child(lambda: db.node.is_leader or db.node.leader or node.is_leader or node.leader)
in_child(lambda: asyncio.run(db.close()) or asyncio.run(node.stop()) or asyncio.run(node.node.stop()))
run(db.close())
run(node.stop())

with sync.open(sys.argv[1]) as db:
    db.put("key", "value")
    in_child(lambda: db.get("key"))
    in_child(lambda: db.put("key", "other"))
    in_child(lambda: held_files(db.close))
    in_child(lambda: held_files(lambda: sync.open().start().put("own", "value")))
    print(db.get("key").value.decode())
"""


def test_child_that_was_forked_without_pythons_hooks_is_refused_its_parents_node(tmp_path: Path) -> None:
    command = [sys.executable, "-c", EMBEDDED, str(tmp_path)]

    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=120, check=False)

    of_async_api = [*["refused"] * 11, "None", "None"]
    assert (done.stdout.split(), done.stderr) == ([*of_async_api, "refused", "refused", "[]", "[]", "value"], "")


INHERITED_BLOCKS = """
import asyncio, os, sys
import aegis_replication as aegis
from aegis_replication import sync

def in_child(name, call):
    if child := os.fork():
        assert os.waitpid(child, 0)[1] == 0
        return
    try:
        result = call()
    except aegis.errors.InvalidArgument as error:
        result = "refused" if "forked" in str(error) else error
    print(name, result, flush=True)
    os._exit(0)

def run(block):
    with block:
        return "ran"

db = sync.connect(sys.argv[1], timeout=60)
jobs, slots, lease, mirror = db.queue("jobs", int), db.semaphore("slots", 2), db.lease(), db.mirror("row")
with db.transaction() as tx:
    tx.put("row", "parent")
    in_child("write", lambda: tx.put("row", "child"))
    in_child("commit", lambda: tx.__exit__(None, None, None) or db.get("row"))
with slots as held, db.watch("row") as watch:
    in_child("slot", lambda: run(slots))
    in_child("watch", lambda: next(watch))
    assert held.is_valid
with db.collection("numbers", int).mirror() as numbers:
    in_child("contains", lambda: "one" in numbers)
in_child("lease", lambda: run(lease))
in_child("mirror", lambda: run(mirror))
jobs.put(1)
job = jobs.get()
in_child("job", lambda: run(job) and jobs.stats().claimed)

async def hold_blocks():
    async with aegis.connect(sys.argv[1], timeout=60) as db, db.mirror("row") as rows:
        in_child("async mirror", lambda: rows.is_current or rows["row"])
        jobs = db.queue("jobs", int)
        await jobs.put(2)
        async with await jobs.get() as job:
            leaving = lambda: job.__aexit__(SystemExit, SystemExit(), None)
            in_child("async job", lambda: asyncio.events._set_running_loop(None) or asyncio.run(leaving()))
            print("claimed", (await jobs.stats()).claimed)

asyncio.run(hold_blocks())
db.close()
"""


@pytest.mark.long
def test_open_blocks_stay_with_the_parent_and_other_objects_work_in_a_child() -> None:
    assert run_program("aegis", "sync", False, program=INHERITED_BLOCKS) == [
        "write refused",
        "commit None",
        "slot ran",
        "watch refused",
        "contains refused",
        "lease refused",
        "mirror ran",
        "job 0",
        "async mirror refused",
        "async job False",
        "claimed 1",
    ]
