"""Tests of a directory that several processes open with shared=True.

Each `open` is a client of its own, so most tests let one stand for a process. The start of a node is what costs time.
"""

import asyncio
import importlib
import multiprocessing
import os
import signal
import stat
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication._base.shared_files import SharedFiles
from aegis_replication._client.sharing import dialer
from aegis_replication.cli.target import Target
from aegis_replication.errors import AegisError, ConfigError, DirectoryInUse, NotAcquired, StorageError
from tests.process.copies import ORIGINAL
from tests.support import disk_extra, variants
from tests.support.free_ports import addresses
from tests.support.shared_nodes import kill_nodes, no_node_left, node_of, node_processes, wait_ended
from tests.support.waiting import HUNG_SECONDS, until

pytestmark = pytest.mark.usefixtures("small_segments")

open_shared = partial(sync.open, shared=True, timeout=HUNG_SECONDS)

KILL_ONCE = "if not os.path.exists(mark := f'{__file__}.killed'): os.mkdir(mark); os.kill(os.getpid(), 9)"

SHOP = """
import logging, os
import aegis_replication as aegis

class Till(aegis.StateMachine):
    total: int = 0

    @aegis.command
    def add(self, amount: int) -> int:
        self.total += amount
        return self.total

    @aegis.query
    def release(self) -> str:
        return "old"
"""

POOL = """
import multiprocessing, sys
from aegis_replication import sync

db = sync.open("data", shared=True, timeout=60)

def visit():
    for _ in range(20):
        db.increment("visits")

if __name__ == "__main__":
    if sys.argv[2] == "used":
        db.get("visits")
    workers = [multiprocessing.get_context(sys.argv[1]).Process(target=visit) for _ in range(2)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    print(int(db.get("visits").value))
"""


def variant(test: Any) -> Any:
    """Mark a whole test as `variants.long` marks a parameter."""
    return pytest.mark.long(pytest.mark.variant(test))


def command(directory: Path, *words: str) -> str:
    """Run `aegis` on a directory, and return its output."""
    done = ORIGINAL.run(*words, "--directory", str(directory), "--timeout", "60", timeout=2 * HUNG_SECONDS, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def ports() -> dict[str, str]:
    """Return the arguments of `open` for a node with free ports."""
    return dict(zip(("listen", "peer_listen"), addresses(2), strict=True))


def rewrite(shop: ModuleType, source: str) -> None:
    """Change the file of `shop`. Only new nodes run that code, because this process has imported the module."""
    Path(shop.__file__).write_text(source)


def has_killed_a_node(shop: ModuleType) -> bool:
    """Return whether a node has run the line KILL_ONCE of `shop`."""
    return os.path.exists(f"{shop.__file__}.killed")


def write_and_be_killed(directory: Path) -> None:
    """Let a forked process write the key "last", and end by SIGKILL while it is connected."""

    def write() -> None:
        db = open_shared(directory)
        db.put("last", "words")
        os.kill(os.getpid(), signal.SIGKILL)

    process = multiprocessing.get_context("fork").Process(target=write)
    process.start()
    process.join()
    assert process.exitcode == -signal.SIGKILL


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[Path]:
    """Return the path of a data directory that doesn't exist yet."""
    with no_node_left(tmp_path / "data") as path:
        yield path


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    """Return a module with a class, which a node finds only through this process's `sys.path`."""
    (tmp_path / "shared_shop.py").write_text(SHOP)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("shared_shop")
    del sys.modules["shared_shop"]


@pytest.fixture(scope="module")
def application(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, sync.Database]]:
    """Return a directory in use and its database, for the tests that leave the node running."""
    with no_node_left(tmp_path_factory.mktemp("application") / "data") as path, open_shared(path) as db:
        yield path, db


Application = tuple[Path, sync.Database]


async def test_async_and_blocking_clients_use_one_node(application: Application) -> None:
    directory, blocking = application
    node, db = node_of(directory), aegis.open(directory, shared=True, timeout=HUNG_SECONDS)

    counts = [await db.increment("apis"), blocking.increment("apis"), await db.increment("apis")]
    await db.close()

    assert counts == [1, 2, 3]
    assert node_of(directory) == node


def test_killed_process_leaves_the_node_to_the_others(application: Application) -> None:
    directory, db = application
    node = node_of(directory)

    write_and_be_killed(directory)

    assert db.get("last").value == b"words"
    assert node_of(directory) == node


@pytest.mark.long
def test_lock_and_claim_of_a_killed_process_lapse(application: Application) -> None:
    _, db = application
    jobs = db.queue("orphans", str, visibility=1)
    jobs.put("job")

    def take_and_die() -> None:
        with db.lock("orphan", ttl=1):
            assert jobs.get(timeout=HUNG_SECONDS)
            os.kill(os.getpid(), signal.SIGKILL)

    process = multiprocessing.get_context("fork").Process(target=take_and_die)
    process.start()
    process.join()

    assert process.exitcode == -signal.SIGKILL
    with db.lock("orphan", timeout=HUNG_SECONDS):
        assert jobs.get(timeout=HUNG_SECONDS).attempt == 2


def test_commands_reach_the_application_by_its_directory(application: Application, tmp_path: Path) -> None:
    directory, db = application
    node = node_of(directory)
    db.put("greeting", "hello")
    db.queue("mail", str).put("ada")

    assert command(directory, "kv", "get", "greeting").strip() == "hello"
    assert "mail" in command(directory, "queue", "list")
    assert "n1" in command(directory, "status")
    command(directory, "backup", str(tmp_path / "shop.backup"))

    assert node_of(directory) == node
    sync.restore(tmp_path / "shop.backup", tmp_path / "restored", cluster="restored")
    with sync.open(tmp_path / "restored") as restored:
        assert restored.get("greeting").value == b"hello"


def test_command_creates_no_database(directory: Path) -> None:
    done = ORIGINAL.run("kv", "get", "key", "--directory", str(directory), timeout=HUNG_SECONDS, text=True)

    assert done.returncode != 0
    assert "holds no database" in done.stderr
    assert not directory.exists()


def test_another_user_may_not_start_a_node_for_a_command(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sync.open(directory).start().close()
    monkeypatch.setattr(os, "geteuid", lambda: directory.stat().st_uid + 1)

    with pytest.raises(StorageError, match="run this as the owner"):
        Target(directory=str(directory)).call(lambda db: db.get("key"))

    assert not (directory / "shared").exists()


def test_only_the_owner_may_enter_the_folder_of_the_sockets(application: Application) -> None:
    directory, _ = application

    assert {path.parent for path in directory.rglob("*") if path.is_socket()} == {directory / "shared"}
    assert stat.S_IMODE((directory / "shared").stat().st_mode) == 0o700


@pytest.mark.linux
def test_node_opens_no_port(application: Application) -> None:
    node = Path(f"/proc/{node_of(application[0])}")

    files = {os.path.basename(os.path.realpath(each)) for each in (node / "fd").iterdir()}
    tables = [table.read_text() for table in map((node / "net").joinpath, ("tcp", "tcp6")) if table.exists()]

    assert any(name.startswith("socket:") for name in files)
    assert not files & {f"socket:[{row.split()[9]}]" for table in tables for row in table.splitlines()[1:]}


def test_node_logs_into_the_directory(application: Application) -> None:
    assert " INFO " in (application[0] / "shared" / "node.log").read_text()


def test_plain_open_of_a_shared_directory_is_refused(application: Application) -> None:
    directory, db = application
    node = node_of(directory)

    with pytest.raises(DirectoryInUse, match="shared=True"):
        sync.open(directory).start()

    assert db.put("still", "served")
    assert node_of(directory) == node


@pytest.mark.long
def test_shared_open_is_refused_until_a_plain_one_has_closed(directory: Path) -> None:
    with closing(open_shared(directory)) as db:
        with sync.open(directory) as plain:
            plain.put("key", "plain")
            with pytest.raises(DirectoryInUse):
                db.get("key")

        def read() -> Any:
            with suppress(DirectoryInUse):  # the error of a start may be repeated for a moment
                return db.get("key")

        assert until("the shared database starts", read).value == b"plain"


def test_node_runs_from_the_first_call_until_the_last_close(directory: Path) -> None:
    first, second = open_shared(directory), open_shared(directory)
    assert not directory.exists()

    with ThreadPoolExecutor() as threads:
        assert sorted(threads.map(lambda db: db.increment("count"), (first, second))) == [1, 2]
    node = node_of(directory)
    first.close()
    assert (second.increment("count"), node_of(directory)) == (3, node)
    second.close()

    assert not any(path.is_socket() for path in directory.rglob("*"))
    with sync.open(directory) as plain:
        assert plain.increment("count") == 4
    wait_ended(directory)


@pytest.mark.long
def test_node_ends_by_itself_after_its_last_process_was_killed(directory: Path) -> None:
    write_and_be_killed(directory)

    wait_ended(directory)


@pytest.mark.long
def test_plain_open_takes_the_directory_from_a_node_without_processes(directory: Path) -> None:
    write_and_be_killed(directory)

    with sync.open(directory) as db:
        assert db.get("last").value == b"words"


@pytest.mark.parametrize("layout", ["memory", pytest.param("disk", marks=pytest.mark.long), *variants.long("shards")])
def test_lock_claim_watch_and_class_continue_after_a_kill_of_the_node(
    directory: Path, shop: ModuleType, layout: str
) -> None:
    if layout == "disk":
        disk_extra.skip_without_rocksdict()
    arguments = {"machines": [shop.Till], **({"shards": 2} if layout == "shards" else {"store": layout})}
    with (
        open_shared(directory, **arguments) as db,
        open_shared(directory, **arguments) as other,
        db.watch("seen") as changes,
        db.lock("nightly", ttl=600) as held,
    ):
        jobs, till = db.queue("jobs", str, visibility=600), db.machine(shop.Till)
        jobs.put("job")
        job = jobs.get(timeout=HUNG_SECONDS)
        till.add(1)
        other.put("seen", "before")
        killed = node_of(directory)

        kill_nodes(directory)
        other.put("seen", "after")

        assert node_of(directory) != killed
        assert [changes.get(timeout=HUNG_SECONDS).value for _ in range(2)] == [b"before", b"after"]
        assert till.add(2) == 3
        assert other.queue("jobs", str).get(timeout=0) is None
        with pytest.raises(NotAcquired), other.lock("nightly", timeout=0):
            pass
        with db.transaction() as tx:
            tx.fence(held)
            jobs.within(tx).ack(job)
        assert (db.shard_map() is not None) == (layout == "shards")


@pytest.mark.long
def test_first_call_outlasts_a_node_that_is_killed_while_it_starts(directory: Path, shop: ModuleType) -> None:
    rewrite(shop, SHOP + KILL_ONCE)

    with open_shared(directory, machines=[shop.Till]) as db:
        assert db.machine(shop.Till).add(1) == 1

    assert has_killed_a_node(shop)


@variant
def test_node_that_never_survives_its_start_fails_the_first_call(directory: Path, shop: ModuleType) -> None:
    rewrite(shop, SHOP + "os._exit(1)")
    db = open_shared(directory, machines=[shop.Till], timeout=5)

    with closing(db), pytest.raises(AegisError, match=r"node\.log"):
        db.get("key")


@variant
def test_node_keeps_at_most_two_mebibytes_of_its_log(directory: Path, shop: ModuleType) -> None:
    rewrite(shop, SHOP + "for _ in range(50): logging.warning('x' * 100_000)")

    open_shared(directory, machines=[shop.Till]).start().close()

    assert 2**20 < sum(path.stat().st_size for path in directory.glob("shared/node.log*")) <= 2 * 2**20


@pytest.mark.long
def test_traceback_of_a_crash_is_in_the_log_after_its_rotations(directory: Path, shop: ModuleType) -> None:
    no_core = "import resource; resource.setrlimit(resource.RLIMIT_CORE, (0, 0))\n"
    rewrite(shop, SHOP + no_core + "for _ in range(25): logging.warning('x' * 100_000)")

    with open_shared(directory, machines=[shop.Till]):
        os.kill(node_of(directory), signal.SIGABRT)
        wait_ended(directory)

    assert "most recent call" in (directory / "shared" / "node.log").read_text()


@pytest.mark.long
async def test_async_call_is_applied_once_if_the_node_is_killed_before_its_reply(
    directory: Path, shop: ModuleType
) -> None:
    rewrite(shop, SHOP.replace("return self.total", f"{KILL_ONCE}\n        return self.total"))

    async with aegis.open(directory, shared=True, machines=[shop.Till], timeout=HUNG_SECONDS) as db:
        assert [await db.machine(shop.Till).add(1) for _ in range(2)] == [1, 2]

    assert has_killed_a_node(shop)


@pytest.mark.long
@pytest.mark.parametrize(
    ("method", "parent"),
    [("fork", "used"), ("spawn", "idle"), *variants.long(("fork", "idle"), ("forkserver", "used"))],
)
def test_database_of_a_module_serves_multiprocessing(directory: Path, method: str, parent: str) -> None:
    (directory.parent / "pool.py").write_text(POOL)

    done = subprocess.run(
        [sys.executable, "pool.py", method, parent], cwd=directory.parent, capture_output=True, text=True, check=False
    )

    assert (done.returncode, done.stdout) == (0, "40\n"), done.stderr
    wait_ended(directory)


@pytest.mark.long
def test_later_process_replaces_the_node_after_a_class_has_changed(directory: Path, shop: ModuleType) -> None:
    with open_shared(directory, machines=[shop.Till]) as old:
        till = old.machine(shop.Till)
        till.add(1)
        rewrite(shop, SHOP.replace('"old"', '"newer"'))

        with open_shared(directory):  # it has no classes to give to a new node
            assert till.release() == "old"
        with open_shared(directory, machines=[shop.Till]):
            assert (till.release(), till.add(2)) == ("newer", 3)


@variant
def test_later_process_replaces_a_node_that_lacks_its_setting(directory: Path) -> None:
    with open_shared(directory, value_bytes=1024) as old:
        old.put("key", "small")
        replaced = node_of(directory)

        with open_shared(directory, value_bytes=8192) as new:
            node = node_of(directory)
            new.put("large", bytes(4096))

            assert old.get("key").value == b"small"
            assert node_of(directory) == node != replaced


@variant
def test_node_refuses_data_beyond_memory_bytes(directory: Path) -> None:
    with open_shared(directory, memory_bytes=1024 * 1024) as db:
        with pytest.raises(sync.DiskFull, match=r"raise limits\.memory_bytes \(1 MiB\)"):
            db.put("key", "value", timeout=2)

        assert not db.delete("key")


@variant
def test_process_with_a_class_replaces_a_node_without_it(directory: Path, shop: ModuleType) -> None:
    with closing(open_shared(directory, machines=[shop.Till])) as earlier, open_shared(directory):
        assert earlier.machine(shop.Till).add(1) == 1


@pytest.mark.long
def test_script_keeps_the_classes_of_the_application(directory: Path, shop: ModuleType) -> None:
    with open_shared(directory, machines=[shop.Till]) as db:
        db.machine(shop.Till).add(1)

        with open_shared(directory, value_bytes=8192) as script:
            kill_nodes(directory)
            script.put("key", "restarts the node")

        assert db.machine(shop.Till).add(1) == 2


@variant
def test_broken_code_and_wrong_names_leave_the_running_node_alone(directory: Path, shop: ModuleType) -> None:
    with open_shared(directory, machines=[shop.Till]) as db:
        node = node_of(directory)
        rewrite(shop, SHOP + "raise RuntimeError('no setup')")

        with pytest.raises(ConfigError, match="no setup"):
            open_shared(directory, machines=[shop.Till]).start()
        with pytest.raises(aegis.WrongIdentity):
            open_shared(directory, cluster="mistyped").start()

        assert db.machine(shop.Till).add(1) == 1
        assert node in node_processes(directory)


@variant
def test_takeover_that_failed_before_it_stopped_the_node_is_retried(
    directory: Path, shop: ModuleType, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dialer, "_RETRY_SECONDS", 0)
    rewrite(shop, SHOP + "raise RuntimeError('half copied')")
    with open_shared(directory), closing(open_shared(directory, machines=[shop.Till])) as db:
        with pytest.raises(ConfigError, match="half copied"):
            db.get("key")
        rewrite(shop, SHOP)

        assert db.machine(shop.Till).add(1) == 1


@variant
async def test_concurrent_first_calls_share_one_start(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    asked, ask = [], SharedFiles.ask
    monkeypatch.setattr(SharedFiles, "ask", lambda files, *words: asked.append(words[0]) or ask(files, *words))
    db = aegis.open(directory, shared=True, timeout=HUNG_SECONDS)

    counts = await asyncio.gather(*[db.increment("count") for _ in range(200)])
    await db.close()

    assert max(counts) == 200
    assert asked.count("connect") < 10


@variant
def test_node_ends_if_a_query_hangs(directory: Path, shop: ModuleType) -> None:
    impatient = "import sys; sys.modules['aegis_replication._server.shared_node'].HUNG_SECONDS = 5"
    rewrite(shop, SHOP.replace('return "old"', "while True: pass") + impatient)
    with open_shared(directory, machines=[shop.Till]) as db:
        with closing(open_shared(directory, timeout=2)) as other, pytest.raises(AegisError):
            other.machine(shop.Till).release()

        assert db.machine(shop.Till).add(1) == 1
        assert "in release" in (directory / "shared" / "node.log").read_text()


@variant
def test_process_that_opens_again_gets_its_edited_class(directory: Path, shop: ModuleType) -> None:
    with open_shared(directory, machines=[shop.Till]):
        rewrite(shop, SHOP.replace('"old"', '"newer"'))

        with open_shared(directory, machines=[shop.Till]) as again:
            assert again.machine(shop.Till).release() == "newer"


@variant
def test_swapped_folder_counts_as_other_code(directory: Path, shop: ModuleType) -> None:
    for name in ("shared_rates", "previous"):
        (directory.parent / name).mkdir()
        (directory.parent / name / "__init__.py").write_text(f"NAME = {name!r}")
    rewrite(shop, "import shared_rates" + SHOP.replace('"old"', "shared_rates.NAME"))
    with open_shared(directory, machines=[shop.Till]):
        (directory.parent / "shared_rates").rename(directory.parent / "bad")
        (directory.parent / "previous").rename(directory.parent / "shared_rates")

        with open_shared(directory, machines=[shop.Till]) as new:
            assert new.machine(shop.Till).release() == "previous"


@variant
def test_application_restores_a_class_that_a_script_could_not_import(
    directory: Path, shop: ModuleType, monkeypatch: pytest.MonkeyPatch
) -> None:
    rewrite(shop, SHOP + "os.environ['SHOP_SECRET']")
    monkeypatch.setenv("SHOP_SECRET", "1")
    with open_shared(directory, machines=[shop.Till]) as db, open_shared(directory) as script:
        with monkeypatch.context() as patch:
            patch.delenv("SHOP_SECRET")
            kill_nodes(directory)
            script.put("key", "restarts the node")

        assert db.machine(shop.Till).add(1) == 1


def test_process_with_a_state_machine_may_not_take_the_keys_away(application: Application, shop: ModuleType) -> None:
    directory, db = application

    with pytest.raises(ConfigError, match="same classes in all processes"):
        open_shared(directory, state_machine=shop.Till).start()

    assert db.put("still", "served")


@variant
def test_module_that_a_method_imports_counts_as_code(directory: Path, shop: ModuleType) -> None:
    rewrite(shop, SHOP.replace('return "old"', "import shared_rates; return shared_rates.NAME"))
    (rates := directory.parent / "shared_rates.py").write_text("NAME = 'old'")
    with open_shared(directory, machines=[shop.Till]) as old:
        assert old.machine(shop.Till).release() == "old"
        before = rates.stat()
        rates.write_text("NAME = 'newer'")
        os.utime(rates, ns=(before.st_atime_ns, before.st_mtime_ns))

        with open_shared(directory, machines=[shop.Till]) as new:
            assert new.machine(shop.Till).release() == "newer"


@variant
def test_first_call_times_out_while_the_node_is_paused(directory: Path) -> None:
    with open_shared(directory), closing(open_shared(directory, timeout=0.1)) as db:
        os.kill(node := node_of(directory), signal.SIGSTOP)
        try:
            with pytest.raises(aegis.Unavailable):
                db.get("key")
        finally:
            os.kill(node, signal.SIGCONT)


@variant
def test_node_whose_sockets_were_deleted_is_replaced(directory: Path) -> None:
    with open_shared(directory) as db:
        db.put("key", "kept")
        for name in ("clients", "control"):
            (directory / "shared" / name).unlink()

        wait_ended(directory)

        assert db.get("key").value == b"kept"


@variant
def test_command_starts_a_node_under_the_directorys_name(directory: Path) -> None:
    with sync.open(directory, node_id="shop") as db:
        db.put("greeting", "hello")

    assert command(directory, "kv", "get", "greeting").strip() == "hello"


def test_command_refuses_a_directory_together_with_endpoints(directory: Path) -> None:
    with pytest.raises(aegis.InvalidArgument, match="only one"):
        Target(directory=str(directory), endpoints=addresses(1)[0]).connect()


@variant
def test_single_state_machine_is_shared(directory: Path, shop: ModuleType) -> None:
    with open_shared(directory, state_machine=shop.Till) as one, open_shared(directory, state_machine=shop.Till) as two:
        assert [db.machine(shop.Till).add(1) for db in (one, two)] == [1, 2]


@variant
def test_module_of_a_class_may_not_use_the_database_at_its_import(directory: Path, shop: ModuleType) -> None:
    rewrite(shop, SHOP + f"from aegis_replication import sync; sync.open({str(directory)!r}, shared=True).get('key')")

    with closing(open_shared(directory, machines=[shop.Till])) as db, pytest.raises(ConfigError) as raised:
        db.get("key")

    assert raised.match(r"shared_shop\.py, line \d+\): the node's process can't use its own database")


@pytest.mark.long
def test_command_runs_a_node_only_while_it_needs_one(directory: Path) -> None:
    with sync.open(directory) as db:
        db.put("greeting", "hello")

    assert command(directory, "kv", "get", "greeting").strip() == "hello"

    assert not any(path.is_socket() for path in directory.rglob("*"))
    wait_ended(directory)


@pytest.mark.long
def test_path_may_be_longer_than_a_sockets_address(tmp_path: Path) -> None:
    with no_node_left(tmp_path / ("long " * 40) / "data") as directory, open_shared(directory) as db:
        db.put("greeting", "hello")

        assert command(directory, "kv", "get", "greeting").strip() == "hello"
        assert "n1" in command(directory, "status")


@pytest.mark.long
def test_shared_directory_grows_into_a_cluster(directory: Path, tmp_path: Path) -> None:
    with open_shared(directory) as db:
        db.put("order/1", "tea")

    with ExitStack() as stack:
        first = ports()
        stack.enter_context(sync.open(directory, timeout=HUNG_SECONDS, **first))
        second = stack.enter_context(sync.open(tmp_path / "n2", node_id="n2", join=first["listen"], **ports()))
        client = stack.enter_context(sync.connect(first["listen"], timeout=HUNG_SECONDS))
        client.put("order/2", "cake")

        assert len(client.members().members) == 2
        until("n2 has both orders", lambda: all(second.get_many(["order/1", "order/2"], consistency="one")))
