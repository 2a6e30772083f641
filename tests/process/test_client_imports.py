"""Tests of what a client's process imports. Each program runs in a new interpreter."""

import inspect
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import get_args, get_origin, get_type_hints

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from tests.support import variants
from tests.support.free_ports import addresses
from tests.support.shared_nodes import no_node_left
from tests.support.sqlite_votes import Votes
from tests.support.waiting import HUNG_SECONDS

pytestmark = pytest.mark.tcp_only  # the run over gRPC imports the server into every process

FORBIDDEN = (
    *("_classes", "_core", "_gateway", "_keys", "_server", "_tools", "cli", "config", "crdt", "raft", "simulation"),
    *("state_machine", "storage", "log.replicated", "transport.listening", "transport.tcp_peers"),
    *("_client.collections.collection", "_client.collections.indexes", "_client.queues"),
)

# The exceptions: the protocol, its message types, the client's half of a feature, and the API for writing a class.
ALLOWED = {
    "_core.auth": "rules",
    "_core.consensus": "cluster_settings messages peer_info",
    "_core.coordination": "cursors feed recipes validity",
    "_core.protocol": "admin backup_head management previous_release status wire",
    "_core.engines.shards": "batches",
    "_core.transactions": "atomic_commit commands coordinator decision_keys resolution",
    "state_machine": "base commands coordination index_commands job_keys limits lookup_queries message misdirected "
    "queue_layout txn _methods _request_codecs _requests _shard_keys",
    "_keys.instances": "classes encoded messages patches",
    "_classes": "api containers fields identities journal local_times lost_attributes ordered_sets records shapes "
    "signatures state_containers state_round_trip type_forms",
}
# `open` checks at once that a node can run the classes, with the code that runs them.
ALLOWED_WITH_CLASSES = "_classes.", "_keys.instances.meanings"

SHOP = """
import aegis_replication as aegis

class Till(aegis.StateMachine):
    total: int = 0

    @aegis.command
    def add(self, amount: int) -> int:
        self.total += amount
        return self.total
"""

BLOCKING = """
from aegis_replication import sync
with sync.{opening} as db:
    assert db.get("absent") is None
    assert isinstance(db, sync.{kind})
"""

ASYNC = """
import asyncio
import aegis_replication as aegis

async def main():
    async with aegis.{opening} as db:
        assert await db.get("absent") is None
        assert isinstance(db, aegis.{kind})

asyncio.run(main())
"""

both_apis = pytest.mark.parametrize("program", [BLOCKING, ASYNC], ids=["blocking", "async"])


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    """Return the address of a running node."""
    [listen] = addresses(1)
    with sync.open(listen=listen):
        yield listen


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Path]:
    """Return the working directory of a program, which may share the directory "data" in it."""
    with no_node_left(tmp_path / "data"):
        yield tmp_path


def run(program: str, folder: Path) -> str:
    """Run `program` in `folder`, and return its output."""
    command = [sys.executable, "-c", textwrap.dedent(program)]
    ran = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=HUNG_SECONDS)
    assert (ran.returncode, ran.stderr) == (0, "")
    return ran.stdout


def forbidden_imports(program: str, folder: Path) -> list[str]:
    """Return the forbidden modules that `program` has imported at its end."""
    names = run(f"{program}\nimport sys\nprint(*sys.modules)", folder).split()
    loaded = [name.removeprefix("aegis_replication.") for name in names if name.startswith("aegis_replication.")]
    allowed = [f"{package}.{module}." for package, modules in ALLOWED.items() for module in modules.split()]
    forbidden = [name for name in loaded if f"{name}.".startswith(tuple(f"{each}." for each in FORBIDDEN))]
    return sorted(name for name in forbidden if not any(each.startswith(f"{name}.") for each in allowed))


@variants.quick("async")
@both_apis
def test_connecting_imports_no_server(program: str, address: str, folder: Path) -> None:
    opening = f"connect({address!r}, timeout={HUNG_SECONDS})"

    assert forbidden_imports(program.format(opening=opening, kind="Client"), folder) == []


@variants.quick("blocking")
@both_apis
def test_sharing_a_directory_imports_no_server(program: str, folder: Path) -> None:
    opening = f"open('data', shared=True, timeout={HUNG_SECONDS})"

    assert forbidden_imports(program.format(opening=opening, kind="Database"), folder) == []


@variants.quick("blocking")
@both_apis
def test_sharing_a_directory_with_classes_imports_only_their_runner(program: str, folder: Path) -> None:
    (folder / "shop.py").write_text(SHOP)
    opening = f"open('data', shared=True, machines=[shop.Till], timeout={HUNG_SECONDS})"

    loaded = forbidden_imports("import shop" + program.format(opening=opening, kind="Database"), folder)

    assert [name for name in loaded if not name.startswith(ALLOWED_WITH_CLASSES)] == []


def test_calling_an_engine_on_sqlite_imports_no_sqlite(folder: Path) -> None:
    [listen] = addresses(1)
    program = f"""
        import sys
        from aegis_replication import sync
        from aegis_replication.storage_engine import Command

        class Vote(Command[int], tag=1):
            name: str

        with sync.connect({listen!r}, timeout={HUNG_SECONDS}) as db:
            print(db.call(Vote("tea")), [name for name in sys.modules if "sqlite" in name])
    """

    with sync.open(listen=listen, state_machine=Votes):
        assert run(program, folder) == "1 []\n"


@pytest.mark.long
def test_an_embedded_database_counts_as_importing_the_server(folder: Path) -> None:
    loaded = forbidden_imports(BLOCKING.format(opening="open()", kind="Database"), folder)

    assert {"_core.consensus.raft", "_server.node", "_keys.machine", "storage"} <= {*loaded}


def test_data_calls_errors_and_closing_import_no_further_module(folder: Path) -> None:
    program = f"""
        import contextlib, sys
        from aegis_replication import sync

        with sync.open("data", shared=True, timeout={HUNG_SECONDS}) as db:
            before = {{*sys.modules}}
            db.put("a", "text", ttl=60)
            with contextlib.suppress(sync.NotAnInteger):
                db.increment("a")
            with db.lock("lock"), db.transaction() as tx:
                tx.put("b", "1")
                [*tx.scan(prefix="b")]
        print(*(name for name in sys.modules.keys() - before if name.startswith("aegis_replication")))
    """

    assert run(program, folder).split() == []


@pytest.mark.long
def test_late_imports_work_in_concurrent_threads_of_an_exit_handler(folder: Path) -> None:
    program = f"""
        import atexit, threading
        from aegis_replication import sync

        db = sync.open("data", shared=True, timeout={HUNG_SECONDS}).start()
        exiting = threading.Event()
        uses = (
            lambda: db.collection("numbers/", int).put("one", 1),
            lambda: db.queue("jobs", int).put(1),
            lambda: db.backup("saved"),
            lambda: sync.open("other", shared=True, store="memory"),
            lambda: sync.open(),
            lambda: sync.LocalCluster(1),
        )

        def work(use):
            exiting.wait()
            use()

        threads = [threading.Thread(target=work, args=[use], daemon=True) for use in uses]
        for thread in threads:
            thread.start()

        @atexit.register
        def finish():
            exiting.set()
            for thread in threads:
                thread.join()
            print(db.count(prefix="numbers/"), db.queues())
            db.close()
    """

    assert run(program, folder) == "1 ['jobs']\n"


@pytest.mark.parametrize("api", [aegis, sync], ids=["async", "blocking"])
def test_type_hints_resolve_to_the_types_that_are_imported_late(api) -> None:
    hints = get_type_hints(api.Client.collection)

    assert get_origin(hints["return"]) is api.Collection
    assert get_args(hints["indexes"]) == (aegis.Index,)
    assert get_origin(get_type_hints(api.Client.queue)["return"]) is api.Queue
    assert aegis.NodeConfig in get_args(get_type_hints(api.open)["config"])
    assert get_type_hints(api.open)["return"] is api.Database
    assert inspect.isclass(get_type_hints(api.Database.node.fget)["return"])
    assert inspect.isclass(get_type_hints(api.Database.events)["return"])
