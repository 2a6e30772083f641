"""Tests of backups through pipes and into a directory, and of the metric that reports them."""

import errno
import gzip
import io
import lzma
import os
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from aegis_replication import sync
from aegis_replication._client.admin import backup_copy as client_backup
from aegis_replication._client.admin.backup import report_backup
from aegis_replication._core.protocol import wire
from aegis_replication._server.local import LocalCluster
from aegis_replication._server.node.metrics import node_metrics
from aegis_replication._server.node.node import Node
from aegis_replication._tools.harness.processes import free_ports
from aegis_replication.cli import exit_codes
from aegis_replication.cli.backup_directory import locked_draft, rotate
from aegis_replication.cli.main import main
from aegis_replication.cli.target import Target
from aegis_replication.storage.backup_file import BackupReader, BackupWriter
from aegis_replication.storage.files import RealFiles
from aegis_replication.storage.output_file import atomic_output
from tests.support import variants
from tests.support.free_ports import NOBODY
from tests.support.waiting import HUNG_SECONDS, until

pytestmark = pytest.mark.usefixtures("small_segments")

RESTORE = ("restore", "-", "--data", "r1", "--name", "r1", "--cluster", "new")
INSPECT = ("snapshot", "inspect", "-")
ROTATE = ("backup", ".", "--keep")

needs_unnamed_files = pytest.mark.skipif(not hasattr(os, "O_TMPFILE"), reason="only Linux can name a file later")


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, tmp_path_factory, monkeypatch):
    """Run the test in an empty directory, and check that it leaves no temporary file."""
    temporary = tmp_path_factory.mktemp("tmpdir")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TMPDIR", str(temporary))
    monkeypatch.setattr(tempfile, "tempdir", str(temporary))
    yield
    assert not list(temporary.rglob("*backup*"))


@pytest.fixture
def piped(aegis, monkeypatch):
    """A function that runs a command with the given bytes as its standard input."""

    def run(data, *words):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(data)))
        return aegis(*words)

    return run


@pytest.fixture
def reports(monkeypatch):
    """The reports of successful backups that nodes receive."""
    received, on_requests = [], Node.on_requests

    def record(node, connection, requests, **options):
        received.extend(each for each in requests if each[3] == wire.BACKUP_DONE)
        on_requests(node, connection, requests, **options)

    monkeypatch.setattr(Node, "on_requests", record)
    return received


def visible_files():
    """Return the files in the current directory and in TMPDIR, except the lock of --keep."""
    found = [*Path().rglob("*"), *Path(os.environ["TMPDIR"]).rglob("*")]
    return [path for path in found if path.is_file() and path.name != ".aegis-lock"]


def numbers():
    return sorted(int(path.name.split("-")[1]) for path in Path().glob("orders-*Z.backup"))


# --- pipes ---


@variants.quick("2")
@pytest.mark.parametrize("served", [None, 2], indirect=True)
def test_piped_backup_is_verified_and_restored(served, piped, capfdbinary, reports):
    served.put("k", "v")

    assert main(["backup", "-", "-o", "json"]) == exit_codes.OK
    data, said = capfdbinary.readouterr()

    assert msgspec.json.decode(said[said.index(b"{") :])["size_bytes"] == len(data)
    assert (os.listdir(), len(reports)) == ([], 1)
    assert piped(data, *INSPECT, "-o", "json").json["keys"] == 1
    assert piped(data, *RESTORE).code == exit_codes.OK
    with sync.open("r1", node_id="r1", cluster="new", timeout=60) as db:
        assert db.get("k").value == b"v"


@pytest.mark.posix("needs /dev/fd")
@pytest.mark.parametrize("words", [RESTORE, INSPECT], ids=["restore", "inspect"])
def test_process_substitution_is_read_like_standard_input(aegis, served, words):
    served.put("k", "v")
    served.backup("b")
    reading, writing = os.pipe()
    with open(reading, "rb"):
        with open(writing, "wb") as sink:
            sink.write(Path("b").read_bytes())  # it fits into the pipe

        ran = aegis(*(f"/dev/fd/{reading}" if each == "-" else each for each in words))

    assert ran.code == exit_codes.OK, ran.err


@pytest.mark.long
@pytest.mark.parametrize("words", [RESTORE, INSPECT])
def test_bad_input_is_refused_with_its_cause(aegis, served, piped, words):
    served.put("k", "a value")
    served.backup("b")
    data = Path("b").read_bytes()
    causes = {
        b"": "this is empty",
        data[:-1]: "the end of the file",
        data + b"\n": "trailing data",
        data.replace(b"a value", b"a valve"): "checksum",
        gzip.compress(data): "`gzip -dc`",
        lzma.compress(data): "`xz -dc`",
        aegis("export").out.encode(): "this is an export: use `aegis import`",
    }

    for bad, cause in causes.items():
        Path("b").write_bytes(bad)
        for ran in (piped(bad, *words), aegis(*("b" if word == "-" else word for word in words))):
            assert (ran.code, ran.out, os.listdir()) == (exit_codes.ERROR, "", ["b"])
            assert cause in ran.err


def test_stream_that_is_no_backup_is_not_read_to_its_end():
    chunks = iter([b"AEG", b"not a backup", b"unread"])

    with pytest.raises(client_backup.CorruptBackup):
        BackupReader("-", stream=chunks)

    assert list(chunks) == [b"unread"]


@variants.quick("words0", "words2")
@pytest.mark.parametrize("words", [("backup", "-", "--endpoints", NOBODY), RESTORE, INSPECT])
@pytest.mark.posix("needs a pseudo-terminal")
def test_terminal_is_refused(aegis, monkeypatch, words):
    primary, secondary = os.openpty()
    with open(primary, "rb"), open(secondary, "w") as terminal, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout" if words[0] == "backup" else "stdin", terminal)
        ran = aegis(*words)

    assert ran.code == exit_codes.USAGE
    assert "is a terminal" in ran.err


@variants.quick("words0", "words2")
@pytest.mark.parametrize("words", [("backup", "-"), RESTORE, INSPECT, ("import", "-")])
def test_unusable_tmpdir_is_not_replaced_by_another_directory(served, piped, monkeypatch, words):
    served.backup("b")
    monkeypatch.setenv("TMPDIR", "unmounted")

    ran = piped(Path("b").read_bytes(), *words)

    assert (ran.code, ran.out, os.listdir()) == (exit_codes.ERROR, "", ["b"])
    assert "TMPDIR" in ran.err or "unmounted" in ran.err


@pytest.mark.long
def test_failure_midway_writes_nothing_and_is_not_reported(aegis, served, monkeypatch, reports):
    def fail(*_):
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(BackupReader, "verify", fail)

    ran = aegis("backup", "-")

    assert (ran.code, ran.out, reports) == (exit_codes.ERROR, "", [])


@pytest.mark.parametrize(
    "ending", ["close", *(pytest.param(each, marks=pytest.mark.long) for each in ("SIGTERM", "SIGKILL"))]
)
def test_interrupted_stream_fails_and_is_not_reported(served, piped, reports, ending):
    served.put("k", bytes(500_000))  # more than a pipe holds
    command = [sys.executable, "-m", "aegis_replication.cli.main", "backup", "-"]

    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        data = process.stdout.read(100)
        if ending == "close":
            process.stdout.close()
            assert b"the backup is incomplete" in process.stderr.read()
        else:
            process.send_signal(signal.Signals[ending])
            process.wait(HUNG_SECONDS)
            data += process.stdout.read()

    assert process.returncode != exit_codes.OK
    assert reports == []
    assert piped(data, *INSPECT).code == exit_codes.ERROR


@pytest.mark.long
@pytest.mark.parametrize("words", [("backup", "-"), ("backup", "b"), (*ROTATE, "1")], ids=" ".join)
@pytest.mark.parametrize("served", [None, 2], indirect=True)
@needs_unnamed_files
def test_unfinished_backup_has_no_name_that_a_kill_could_leave(served, monkeypatch, capfdbinary, words):
    seen, finish = [], BackupWriter.finish
    monkeypatch.setattr(BackupWriter, "finish", lambda writer: (seen.append(visible_files()), finish(writer))[1])

    assert main(words) == exit_codes.OK
    assert seen == [[]]


@pytest.mark.long
@pytest.mark.parametrize("words", [RESTORE, INSPECT, ("import", "-")], ids=" ".join)
def test_spooled_input_has_no_name_that_a_kill_could_leave(served, piped, monkeypatch, words):
    served.put("k", "v")
    served.backup("b")
    data, seen, read_head = Path("b").read_bytes(), [], BackupReader._read_head
    Path("b").unlink()
    monkeypatch.setattr(BackupReader, "_read_head", lambda *given: (seen.append(visible_files()), read_head(*given))[1])

    assert piped(data, *words).code == exit_codes.OK
    assert seen == [[]]


@pytest.mark.parametrize("command", ["backup", pytest.param("export", marks=pytest.mark.long)])
@pytest.mark.posix("needs SIGHUP")
def test_hangup_removes_a_draft_that_needs_a_name(command):
    program = "import os; vars(os).pop('O_TMPFILE', 0); from aegis_replication.cli.main import main; main()"
    words = [sys.executable, "-c", program, command, "out", "--endpoints", NOBODY, "--timeout", "600"]

    with subprocess.Popen(words, preexec_fn=lambda: signal.signal(signal.SIGHUP, signal.SIG_DFL)) as process:
        until("the draft", visible_files)
        process.send_signal(signal.SIGHUP)

    assert visible_files() == []


@pytest.mark.long
@pytest.mark.posix("Windows removes no open file")
def test_interrupt_just_after_a_draft_has_got_its_name_removes_it(monkeypatch):
    def create_and_interrupt(files, path, mode, create=RealFiles.open):
        os.close(create(files, path, mode))
        raise KeyboardInterrupt

    monkeypatch.setattr(RealFiles, "create_unnamed", lambda *_: None)
    monkeypatch.setattr(RealFiles, "open", create_and_interrupt)

    with pytest.raises(KeyboardInterrupt), atomic_output("out"):
        pass

    assert visible_files() == []


# --- directories ---


@pytest.mark.long
@pytest.mark.parametrize("served", [None, 2], indirect=True)
def test_newest_backups_are_kept_while_the_clock_goes_back(aegis, served, monkeypatch):
    for day in (4, 3, 2, 1):
        clock = SimpleNamespace(time_ns=lambda day=day: day * 86400 * 10**9)
        monkeypatch.setattr(client_backup, "time", clock)
        monkeypatch.setattr("aegis_replication._client.admin.shard_backup.time", clock)
        ran = aegis(*ROTATE, "2", "-o", "json")

    assert numbers() == [3, 4]
    assert ran.json["path"] == "orders-000004-19700102T000000Z.backup"


@pytest.mark.long
def test_rotation_deletes_only_complete_backups_of_its_cluster(aegis, served):
    served.backup("orders-by-hand.backup")
    with sync.open(cluster="orders", timeout=60) as namesake:
        namesake.backup("orders-000001-20200101T000000Z.backup")
    served.backup("orders-000002-20200101T000000Z.backup")
    served.backup("orders-000003-20200101T000000Z.backup")
    Path("orders-000004-20200101T000000Z.backup").write_bytes(Path("orders-by-hand.backup").read_bytes()[:-1])
    Path("orders-000005-20200101T000000Z.backup").symlink_to("orders-by-hand.backup")

    ran = aegis(*ROTATE, "2")

    assert numbers() == [1, 3, 4, 5, 6]
    assert Path("orders-by-hand.backup").exists()
    assert "neither counted nor deleted" in ran.err


@pytest.mark.long
@pytest.mark.parametrize("served", [None, 2], indirect=True)
def test_rotation_does_not_count_a_backup_with_a_flipped_bit_in_any_byte(served, monkeypatch):
    served.put("k", "v")
    served.crdt("visits", "PNCounter").increment()
    head = served.backup(intact := Path("orders-000001-20200101T000000Z.backup"))
    data, damaged = intact.read_bytes(), Path("orders-000002-20200101T000000Z.backup")
    monkeypatch.setattr(RealFiles, "sync_directory", lambda *_: None)

    for at, byte in enumerate(data):
        damaged.write_bytes(data[:at] + bytes([byte ^ 1 << at % 8]) + data[at + 1 :])
        Path("new").write_bytes(data)

        new = rotate(Path("new"), head, 2)

        assert numbers() == [1, 2, 3], f"byte {at}"
        new.unlink()


def test_rotation_deletes_nothing_if_the_new_backup_is_damaged(served):
    served.put("k", "a value")
    head = served.backup(intact := Path("orders-000001-20200101T000000Z.backup"))
    Path("new").write_bytes(intact.read_bytes().replace(b"a value", b"a valve"))

    rotate(Path("new"), head, 1)

    assert numbers() == [1, 2]


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, 2])
def test_cluster_that_was_bootstrapped_again_keeps_the_backups_of_its_predecessor(aegis, shards):
    for data, runs in (("lost", 1), ("empty", 2)):
        address, peer = (f"127.0.0.1:{port}" for port in free_ports(2))
        with sync.open(data, cluster="orders", listen=address, peers={"n1": peer}, shards=shards, timeout=60):
            for _ in range(runs):
                assert aegis(*ROTATE, "1", "--endpoints", address, "--timeout", "60").code == exit_codes.OK

    assert numbers() == [1, 3]


@pytest.mark.long
def test_nothing_is_deleted_until_the_new_name_is_durable(aegis, served, monkeypatch, reports):
    def fail_after_naming(_files, _path):
        if len(numbers()) == 2:
            raise OSError(errno.EIO, "Input/output error")

    aegis(*ROTATE, "1")
    monkeypatch.setattr(RealFiles, "sync_directory", fail_after_naming)

    ran = aegis(*ROTATE, "1")

    assert (ran.code, numbers(), len(reports)) == (exit_codes.ERROR, [1, 2], 1)


def test_overlapping_run_is_refused_and_leftovers_of_a_killed_one_are_removed(aegis, served):
    with ExitStack() as stack:
        draft = locked_draft(Path(), stack)
        leftovers = [draft, Path(f"{draft}.part")]
        for path in leftovers:
            path.write_bytes(b"unfinished")
        assert aegis(*ROTATE, "1").code == exit_codes.CONFLICT
        assert all(path.exists() for path in leftovers)

    assert aegis(*ROTATE, "1").code == exit_codes.OK
    assert not any(path.exists() for path in leftovers)


@variants.quick("missing-1")
@pytest.mark.parametrize(("where", "keep"), [(".", "0"), ("missing", "1"), ("-", "1")])
def test_keep_needs_a_directory_and_a_positive_number(aegis, where, keep):
    ran = aegis("backup", where, "--keep", keep, "--endpoints", NOBODY)

    assert (ran.code, os.listdir()) == (exit_codes.USAGE, [])
    assert "existing directory" in ran.err


# --- the metric ---


@variants.quick("2")
@pytest.mark.parametrize("shards", [None, 2])
async def test_every_node_reports_the_time_of_a_backup(shards):
    def times():
        samples = [each for node in cluster.nodes.values() for each in node_metrics(node)]
        return [each.value for each in samples if each.name == "aegis_backup_timestamp_seconds"]

    async with LocalCluster(3, shards=shards) as cluster:
        await cluster.client().put("k", "v")
        assert times() == [0, 0, 0]
        began = time.time()

        await cluster.client().backup("b")

        assert [each >= began for each in times()] == [True] * 3


@pytest.mark.long
@pytest.mark.parametrize("served", [None, 2], indirect=True)
def test_only_an_admin_can_back_up_and_report_a_backup(aegis, served, monkeypatch):
    def reported():
        return next(each.value for each in node_metrics(nodes[0]) if each.name == "aegis_backup_timestamp_seconds")

    nodes, on_requests = [], Node.on_requests
    monkeypatch.setattr(
        Node, "on_requests", lambda *given, **more: (nodes.append(given[0]), on_requests(*given, **more))
    )
    admin = aegis("auth", "user", "add", "backup", "--role", "admin").out.strip()
    monkeypatch.setenv("AEGIS_TOKEN", admin)
    writer = aegis("auth", "user", "add", "app", "--role", "write").out.strip()

    monkeypatch.setenv("AEGIS_TOKEN", writer)
    assert aegis(*ROTATE, "1").code == exit_codes.NOT_ALLOWED
    Target(endpoints=os.environ["AEGIS_ENDPOINTS"]).call(lambda db: report_backup(db._dispatcher))
    assert (numbers(), reported()) == ([], 0)

    monkeypatch.setenv("AEGIS_TOKEN", admin)
    assert aegis(*ROTATE, "1").code == exit_codes.OK
    assert (numbers(), reported() > 0) == ([1], True)


@pytest.mark.long
def test_rotation_keeps_a_backup_whose_name_was_given_a_prefix(aegis, served, tmp_path):
    assert aegis(*ROTATE, "1").code == exit_codes.OK
    [first] = tmp_path.glob("*.backup")
    kept = first.rename(f"before-upgrade-{first.name}")

    for _ in range(2):
        assert aegis(*ROTATE, "1").code == exit_codes.OK

    assert kept.exists()
    assert len([*tmp_path.glob("*.backup")]) == 2
