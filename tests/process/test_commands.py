"""Tests of the command line against a cluster of real processes."""

import json
import os
import re
import signal
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path

import pytest

from aegis_replication._tools.demo import check
from aegis_replication._tools.demo.records import unicode_records
from aegis_replication._tools.harness.processes import LocalProcesses, free_ports
from aegis_replication.cli import exit_codes
from aegis_replication.cli.main import main
from tests.process import launch_node
from tests.process.copies import ORIGINAL
from tests.support import sqlite_votes
from tests.support.waiting import start_all, until

HUNG_SECONDS = 60.0

Run = Callable[..., subprocess.CompletedProcess[bytes]]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalProcesses]:
    calm = {"launcher": [sys.executable, launch_node.__file__], "environment": {"AEGIS_TEST_NODE": "calm"}}
    with LocalProcesses(tmp_path_factory.mktemp("commands"), **calm) as cluster:
        start_all(cluster)
        yield cluster


def run_aegis(*words: str | bytes, stdin: bytes = b"", **environment: str) -> subprocess.CompletedProcess[bytes]:
    return ORIGINAL.run(*words, stdin=stdin, timeout=2 * HUNG_SECONDS, **environment)


@pytest.fixture
def aegis(cluster: LocalProcesses) -> Run:
    """Runs `aegis` with the cluster's endpoints."""

    def run(*words: str | bytes, stdin: bytes = b"", **environment: str) -> subprocess.CompletedProcess[bytes]:
        given = {"AEGIS_ENDPOINTS": cluster.endpoints, "AEGIS_TIMEOUT": str(HUNG_SECONDS), **environment}
        return run_aegis(*words, stdin=stdin, **given)

    return run


# --- keys and values ------------------------------------------------------------------------------------------------


def test_kv_get_supports_any_replica_and_max_staleness(aegis):
    aegis("kv", "put", "anywhere", "here")

    current = aegis("kv", "get", "anywhere", "--replica", "any")
    young = aegis("kv", "get", "anywhere", "--max-staleness", "5")
    nonsense = aegis("kv", "get", "anywhere", "--max-staleness", "0")

    assert (current.returncode, current.stdout) == (0, b"here\n")
    assert (young.returncode, young.stdout) in ((0, b"here\n"), (exit_codes.NOT_FOUND, b""))  # as of 5 s before
    assert nonsense.returncode == exit_codes.USAGE
    assert b"give seconds, 0.001 to 86,400" in nonsense.stderr


def test_cluster_lease_enables_disables_and_shows_read_leases(aegis, cluster):
    before = aegis("cluster", "lease")
    on = json.loads(aegis("cluster", "lease", "on", "-o", "json").stdout)
    again = aegis("cluster", "lease", "on")
    read = aegis("kv", "put", "leased", "1"), aegis("kv", "get", "leased")
    cluster.wait_caught_up()
    shown = json.loads(aegis("status", "-o", "json").stdout)
    off = json.loads(aegis("cluster", "lease", "off", "-o", "json").stdout)

    assert (before.returncode, before.stderr) == (0, b"aegis: leases are off\n")
    assert on == {"lease": "on", "lease_ms": launch_node.CALM_MS}
    assert (again.returncode, again.stderr) == (0, b"aegis: leases are on: %d ms\n" % launch_node.CALM_MS)
    assert read[1].stdout == b"1\n"
    assert {node["lease_ms"] for node in shown["nodes"]} == {launch_node.CALM_MS}
    assert off == {"lease": "off", "lease_ms": 0}


def test_unsharded_cluster_supports_node_drain_but_not_shard_map(aegis, cluster):
    follower = min(set(cluster.nodes) - {cluster.wait_leader()})

    drained, unknown, mapped = aegis("node", "drain", follower), aegis("node", "drain", "n9"), aegis("shard", "map")

    assert (drained.returncode, unknown.returncode, mapped.returncode) == (0, exit_codes.NOT_FOUND, exit_codes.USAGE)
    assert b"this cluster has no shards" in mapped.stderr


def test_kv_get_prints_the_value_of_kv_put(aegis):
    put, got = aegis("kv", "put", "hello", "world"), aegis("kv", "get", "hello")

    assert (put.returncode, put.stdout, put.stderr) == (0, b"", b"")
    assert (got.returncode, got.stdout, got.stderr) == (0, b"world\n", b"")


def test_keys_and_values_may_be_arbitrary_bytes(aegis, tmp_path):
    (tmp_path / "value").write_bytes(bytes(range(256)))

    aegis("kv", "put", b"key-\xff", "--file", str(tmp_path / "value"))

    assert aegis("kv", "get", b"key-\xff").stdout == bytes(range(256)) + b"\n"
    shown = json.loads(aegis("kv", "get", b"key-\xff", "-o", "json").stdout)
    assert shown["key_base64"] == "a2V5Lf8="
    assert set(shown) == {"key_base64", "value_base64", "version"}


@pytest.mark.long
def test_kv_put_accepts_negative_numbers_and_dashed_values_after_double_dash(aegis):
    aegis("kv", "put", "--", "--consitency", "--all")
    aegis("kv", "put", "frost", "-5")

    assert aegis("kv", "get", "--", "--consitency").stdout == b"--all\n"
    assert aegis("kv", "get", "frost").stdout == b"-5\n"
    assert b"--after=--consitency, or" in aegis("kv", "list", "--limit", "1").stderr
    assert b"--consitency" not in aegis("kv", "list", "--after=--consitency").stdout


def test_kv_put_reads_a_value_from_stdin(aegis):
    aegis("kv", "put", "piped", "--file", "-", stdin=b"from a pipe")

    assert aegis("kv", "get", "piped").stdout == b"from a pipe\n"


def test_missing_key_exits_with_code_4(aegis):
    for words in (("kv", "get", "absent"), ("kv", "del", "absent")):
        ran = aegis(*words)
        assert (ran.returncode, ran.stdout) == (exit_codes.NOT_FOUND, b"")
        assert ran.stderr == b"aegis: key 'absent' doesn't exist\n"


def test_kv_del_removes_the_key(aegis):
    aegis("kv", "put", "short-lived", "1")

    assert aegis("kv", "del", "short-lived").returncode == 0
    assert aegis("kv", "get", "short-lived").returncode == exit_codes.NOT_FOUND


def test_failed_cas_exits_with_code_5_and_changes_nothing(aegis):
    created = json.loads(aegis("kv", "cas", "compared", "1", "--absent", "-o", "json").stdout)

    assert aegis("kv", "cas", "compared", "2", "--absent").returncode == exit_codes.CONFLICT
    assert aegis("kv", "cas", "compared", "2", "--expect", "0").returncode == exit_codes.CONFLICT
    assert aegis("kv", "get", "compared").stdout == b"1\n"
    assert aegis("kv", "cas", "compared", "2", "--expect", "1").returncode == 0
    assert (
        aegis("kv", "cas", "compared", "3", "--expect-version", str(created["version"])).returncode
        == exit_codes.CONFLICT
    )
    assert aegis("kv", "get", "compared").stdout == b"2\n"


def test_kv_incr_adds_subtracts_and_rejects_non_numbers(aegis):
    assert aegis("kv", "incr", "counter").stdout == b"1\n"
    assert aegis("kv", "incr", "counter", "--by", "-3").stdout == b"-2\n"
    aegis("kv", "put", "text", "not a number")

    ran = aegis("kv", "incr", "text")

    assert ran.returncode == exit_codes.ERROR
    assert ran.stderr.startswith(b"aegis: ")
    assert ran.stderr.count(b"\n") == 1


def test_kv_list_prints_keys_in_order_in_each_output_format(aegis):
    for key in ("list/b", "list/a", "list/c", "lisu"):
        aegis("kv", "put", key, f"value of {key}")

    lines = [json.loads(line) for line in aegis("kv", "list", "list/", "-o", "jsonl").stdout.splitlines()]
    assert [line["key"] for line in lines] == ["list/a", "list/b", "list/c"]
    assert lines[0]["value"] == "value of list/a"
    limited = aegis("kv", "list", "list/", "--limit", "2", "--keys-only", "-o", "json")
    assert [set(line) for line in json.loads(limited.stdout)] == [{"key", "version"}] * 2
    assert b"--after list/b, or" in limited.stderr
    rest = aegis("kv", "list", "list/", "--after", "list/b", "-o", "jsonl").stdout.splitlines()
    assert [json.loads(line)["key"] for line in rest] == ["list/c"]
    ranged = json.loads(aegis("kv", "list", "--start", "list/b", "--end", "lisu", "-o", "json").stdout)
    assert [line["key"] for line in ranged] == ["list/b", "list/c"]
    assert b"list/b" in aegis("kv", "list", "list/").stdout


def test_oversized_key_or_value_is_a_usage_error_naming_the_limit(aegis, tmp_path):
    (tmp_path / "large").write_bytes(bytes(2 * 1024 * 1024))

    for ran in (aegis("kv", "put", "large", "--file", str(tmp_path / "large")), aegis("kv", "put", "k" * 70_000, "v")):
        assert ran.returncode == exit_codes.USAGE, ran.stderr
        assert b"limit" in ran.stderr
        assert ran.stderr.count(b"\n") == 1


def test_missing_input_file_gives_a_one_line_error(aegis):
    ran = aegis("kv", "put", "a", "--file", "no-such-file")

    assert ran.returncode == exit_codes.ERROR
    assert b"no-such-file" in ran.stderr
    assert ran.stderr.count(b"\n") == 1


# --- who is there ---------------------------------------------------------------------------------------------------


def test_unreachable_cluster_exits_with_3_for_requests_and_7_for_status():
    (port,) = free_ports(1)
    nobody = {"AEGIS_ENDPOINTS": f"127.0.0.1:{port}", "AEGIS_TIMEOUT": "0.5"}

    asked, status = run_aegis("kv", "get", "a", **nobody), run_aegis("status", **nobody)

    assert asked.returncode == exit_codes.UNAVAILABLE
    assert asked.stderr.count(b"\n") == 1
    assert status.returncode == exit_codes.UNHEALTHY
    assert b"unreachable" in status.stdout


def test_wrong_cluster_name_is_rejected(aegis):
    ran = aegis("kv", "get", "hello", "--cluster", "other")

    assert ran.returncode in (exit_codes.ERROR, exit_codes.UNAVAILABLE)
    assert b"other" in ran.stderr
    assert ran.stderr.count(b"\n") == 1


def test_status_finds_all_nodes_from_one_of_them(aegis, cluster):
    one = cluster.nodes["n2"].client_address
    cluster.wait_caught_up()

    shown = json.loads(aegis("status", "--endpoints", one, "-o", "json").stdout)
    table = aegis("status", "--endpoints", one)

    assert [node["node"] for node in shown["nodes"]] == ["n1", "n2", "n3"]
    assert shown["leader"] in cluster.nodes
    assert (shown["healthy"], shown["troubles"]) == (True, [])
    assert table.returncode == 0
    assert b"leader" in table.stdout


def test_status_with_a_dead_node_is_exit_code_7_and_names_it(aegis, cluster):
    follower = next(name for name in cluster.nodes if name != cluster.leader())
    cluster.nodes[follower].kill()
    try:
        ran = aegis("status", "--endpoints", cluster.endpoints)
    finally:
        cluster.start()
        cluster.wait_caught_up()

    assert ran.returncode == exit_codes.UNHEALTHY
    assert b"unreachable" in ran.stdout
    assert cluster.nodes[follower].client_address.encode() in ran.stderr


# --- files ----------------------------------------------------------------------------------------------------------


def test_export_and_import_round_trip(aegis, tmp_path):
    source = tmp_path / "in.jsonl"
    lines = [{"key": f"file/{number:05}", "value": f"line {number} é"} for number in range(3000)]
    source.write_text("".join(json.dumps(line) + "\n" for line in lines))

    imported = aegis("import", str(source))
    assert imported.returncode == 0, imported.stderr
    assert b"imported 3,000 keys" in imported.stderr
    aegis("kv", "put", b"file/zz\xff", "last")
    first = aegis("export", str(tmp_path / "out.jsonl"), "--prefix", "file/")
    assert b"exported 3,001 keys" in first.stderr
    assert aegis("export", str(tmp_path / "out.jsonl"), "--prefix", "file/").returncode == exit_codes.USAGE
    assert aegis("import", str(tmp_path / "out.jsonl")).returncode == 0
    piped = aegis("export", "--prefix", "file/").stdout
    assert piped == (tmp_path / "out.jsonl").read_bytes()
    assert [json.loads(line) for line in piped.splitlines()[:3000]] == lines
    assert not list(tmp_path.glob("*.part"))


def test_lines_are_imported_from_standard_input(aegis):
    ran = aegis("import", "-", "--as", "jsonl", stdin=b'{"key": "stdin/1", "value": "x"}\n')

    assert ran.returncode == 0, ran.stderr
    assert aegis("kv", "get", "stdin/1").stdout == b"x\n"


def test_csv_import_finds_columns_by_name(aegis, tmp_path):
    (tmp_path / "people.csv").write_text('value,key\nAda,csv/1\n"Grace\nHopper",csv/2\n')

    assert aegis("import", str(tmp_path / "people.csv")).returncode == 0
    assert aegis("kv", "get", "csv/2").stdout == b"Grace\nHopper\n"


def test_import_stops_at_a_bad_line_and_prints_how_to_resume(aegis, tmp_path):
    lines = [json.dumps({"key": f"bad/{number}", "value": "x"}) for number in range(1, 5)]
    (tmp_path / "bad.jsonl").write_text("\n".join([*lines[:2], "{oops", *lines[2:]]))

    ran = aegis("import", str(tmp_path / "bad.jsonl"), "--in-flight", "1")

    assert ran.returncode == exit_codes.ERROR
    assert f"{tmp_path}/bad.jsonl:3: not JSON".encode() in ran.stderr
    assert b"--from-line 3" in ran.stderr
    assert aegis("kv", "get", "bad/2").returncode == 0
    assert aegis("import", str(tmp_path / "bad.jsonl"), "--from-line", "4").returncode == 0
    assert aegis("kv", "get", "bad/4").returncode == 0


def test_import_reports_the_line_of_an_oversized_value(aegis, tmp_path):
    (tmp_path / "large.jsonl").write_text(json.dumps({"key": "a", "value": "x" * 2_000_000}))

    ran = aegis("import", str(tmp_path / "large.jsonl"))

    assert ran.returncode != 0
    assert b"line 1" in ran.stderr
    assert b"limit" in ran.stderr


@pytest.mark.long
def test_closed_pipe_ends_an_export_quietly(aegis, cluster):
    ran = subprocess.run(
        [
            "bash",
            "-c",
            f"{sys.executable} -m aegis_replication.cli.main export | head -c 10 > /dev/null; echo ${{PIPESTATUS[0]}}",
        ],
        env={**os.environ, "AEGIS_ENDPOINTS": cluster.endpoints, "AEGIS_TIMEOUT": str(HUNG_SECONDS)},
        capture_output=True,
        timeout=HUNG_SECONDS,
        check=True,
    )

    assert ran.stdout.strip() in (b"141", b"0")  # 0: it had written everything before the reader left
    assert b"Traceback" not in ran.stderr


# --- the demo -------------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("all_nodes_copied")
@pytest.mark.long
def test_demo_check_loses_no_acknowledged_write(tmp_path, monkeypatch, capfdbinary):
    """This loads some of the records; `make demo` loads all of them."""
    monkeypatch.setattr(check, "unicode_records", lambda: islice(unicode_records(), 10_000))
    monkeypatch.setattr("aegis_replication._tools.demo.cluster._choose_ports", lambda nodes: free_ports(2 * nodes))

    code = main(("demo", "--check", "-o", "json", "--data", str(tmp_path / "data")))

    out, err = capfdbinary.readouterr()
    proof = json.loads(out)
    assert code == 0, err
    assert proof["records"] == proof["acknowledged"] == 10_000
    assert (proof["lost"], proof["lost_after_restart"], proof["replicas_equal"]) == (0, 0, True)
    assert proof["elections"] >= 3
    assert {"write_stall_ms", "writes_per_second", "flushes", "filesystem", "live_bytes", "allocated_bytes"} <= set(
        proof
    )
    assert {"leaders", "loop", "nodes"} <= set(proof)
    assert (tmp_path / "data" / "n1").is_dir()


def test_demo_check_requires_an_empty_directory(tmp_path):
    (tmp_path / "something").touch()

    assert run_aegis("demo", "--check", "--data", str(tmp_path)).returncode == exit_codes.USAGE


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupted_demo_check_leaves_no_node_running(tmp_path, number):
    proof = subprocess.Popen(
        [sys.executable, "-m", "aegis_replication.cli.main", "demo", "--check", "--data", str(tmp_path / "data")],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
    )
    with proof:
        lines = Lines(proof)
        lines.wait_for("leads in term")
        proof.send_signal(number)
        code = proof.wait(HUNG_SECONDS)
        lines.wait_for("interrupted")
        lines.reader.join(HUNG_SECONDS)

    assert code == exit_codes.INTERRUPTED
    assert not [process for process in Path("/proc").glob("[0-9]*") if str(tmp_path) in command_line(process)]


def command_line(process: Path) -> str:
    """Return the command line of a process, or "" if it has ended."""
    try:
        return (process / "cmdline").read_bytes().decode(errors="replace")
    except OSError:
        return ""


class Lines:
    """The lines that a program prints on stderr."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self.seen: list[str] = []
        assert process.stderr is not None
        self._stream = process.stderr
        self.reader = threading.Thread(target=self._read, daemon=True)  # to be joined before the stream is closed
        self.reader.start()

    def _read(self) -> None:
        for line in self._stream:
            self.seen.append(line.decode())

    def wait_for(self, text: str) -> str:
        deadline = time.monotonic() + HUNG_SECONDS
        while True:
            for line in list(self.seen):
                if text in line:
                    return line
            assert time.monotonic() < deadline, f"hung: no {text!r} in {''.join(self.seen)}"
            time.sleep(0.05)


@pytest.mark.long
def test_running_demo_can_be_controlled_from_a_second_terminal(tmp_path):
    own = {"XDG_RUNTIME_DIR": str(tmp_path), "TMPDIR": str(tmp_path)}
    none = run_aegis("demo", "kill", "n1", **own)
    demo = subprocess.Popen(
        [sys.executable, "-m", "aegis_replication.cli.main", "demo", "-o", "json"],
        env={**os.environ, **own},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    lines = Lines(demo)
    try:
        assert demo.stdout is not None
        listed = b""
        while not listed.strip().endswith(b"]"):
            listed += demo.stdout.readline() or pytest.fail("".join(lines.seen))
        nodes = json.loads(listed)
        reach = {"AEGIS_ENDPOINTS": ",".join(node["clients"] for node in nodes), "AEGIS_TIMEOUT": str(HUNG_SECONDS)}
        leader = next(node["node"] for node in nodes if node["role"] == "leader")

        assert none.returncode == exit_codes.UNAVAILABLE
        until("all nodes are well", lambda: run_aegis("status", **reach).returncode == 0)
        if nodes[0]["http"]:  # there is one where the extra is installed
            with urllib.request.urlopen(f"http://{nodes[0]['http']}/livez", timeout=HUNG_SECONDS) as page:
                assert json.load(page)["node"] == nodes[0]["node"]
        assert run_aegis("kv", "put", "hello", "world", **reach).returncode == 0
        assert run_aegis("demo", "kill", leader, **own).returncode == 0
        assert "0 acked writes lost" in lines.wait_for("elected leader term")
        assert run_aegis("kv", "get", "hello", **reach).stdout == b"world\n"
        assert run_aegis("demo", "kill", leader, **own).returncode == exit_codes.ERROR
        assert run_aegis("demo", "kill", "n9", **own).returncode == exit_codes.ERROR
        started = run_aegis("demo", "start", leader, **own)
        assert started.returncode == 0, started.stderr
        assert f"started {leader}: it answers".encode() in started.stderr
        assert b" and follows n" in started.stderr or lines.wait_for(f"{leader} elected leader")
        until("all nodes are well again", lambda: run_aegis("status", **reach).returncode == 0)
        second = run_aegis("demo", **own)
        assert second.returncode == exit_codes.USAGE
        assert str(demo.pid).encode() in second.stderr
    finally:
        demo.send_signal(signal.SIGINT)
        with demo:
            code = demo.wait(HUNG_SECONDS)
            lines.reader.join(HUNG_SECONDS)

    assert code == 0
    assert not list(tmp_path.glob("aegis-demo-*"))
    assert run_aegis("status", **{**reach, "AEGIS_TIMEOUT": "1"}).returncode == exit_codes.UNHEALTHY


@pytest.mark.long
def test_demo_runs_an_engine_on_sqlite_with_shards(tmp_path):
    own, votes = {"XDG_RUNTIME_DIR": str(tmp_path), "TMPDIR": str(tmp_path)}, sqlite_votes.__file__
    words = "demo", "--nodes", "1", "--shards", "2", "--state-machine", f"{votes}:SplittableVotes", "-o", "jsonl"
    with subprocess.Popen(
        [sys.executable, "-m", "aegis_replication.cli.main", *words], env=os.environ | own, stdout=subprocess.PIPE
    ) as demo:
        try:
            reach = {"AEGIS_ENDPOINTS": json.loads(demo.stdout.readline())["clients"], "AEGIS_TIMEOUT": "60"}

            assert run_aegis("call", f"{votes}:Vote", '{"name": "tea"}', **reach).stdout == b"1\n"
            assert run_aegis("query", f"{votes}:Count", '{"name": "tea"}', **reach).stdout == b"1\n"
        finally:
            demo.send_signal(signal.SIGINT)


@pytest.mark.long
def test_demo_says_why_its_shards_cannot_open(tmp_path):
    (tmp_path / "typo.py").write_text(Path(sqlite_votes.__file__).read_text().replace("create table", "create tables"))
    own = {"XDG_RUNTIME_DIR": str(tmp_path), "TMPDIR": str(tmp_path)}
    engine = f"{tmp_path / 'typo.py'}:SplittableVotes"

    ran = run_aegis("demo", "--nodes", "1", "--shards", "2", "--state-machine", engine, **own)

    assert ran.returncode != exit_codes.OK
    assert re.search(rb"^aegis: shard \d has stopped .*Votes.schema fails", ran.stderr)
