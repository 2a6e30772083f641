"""Tests of the warnings of expiring certificates, and of memory near a limit in mock cgroup files."""

import asyncio
from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path

import pytest

import aegis_replication as aegis
from aegis_replication._server import assembly
from aegis_replication._server.node.metrics import node_metrics
from aegis_replication._server.observability import early_warnings
from aegis_replication._server.observability.early_warnings import CHECK_SECONDS, REPEAT_SECONDS, EarlyWarnings
from aegis_replication._server.observability.memory_limit import MemoryLimit
from aegis_replication.transport.tls import Credentials
from tests.support import variants
from tests.support.certificate_sets import Certificates
from tests.support.free_ports import NOBODY
from tests.support.virtual_time import run

MIB, DAY = 1024 * 1024, 86400
V1_MOUNT = "40 36 0:36 {} /cg rw,relatime shared:9 - cgroup cgroup rw,memory\n"
V2_MOUNT = "46 36 0:42 / /cg rw,relatime - cgroup2 cgroup2 rw\n"
OTHER_MOUNTS = "37 36 0:33 / /cpu rw - cgroup cgroup rw,cpu\n47 36 0:43 / /unified rw - cgroup2 cgroup2 rw\n"


def write(root: Path, files: dict[str, object]) -> None:
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{content}")


def machine(root: Path, cgroup: str, mounts: str, files: dict[str, object]) -> MemoryLimit:
    write(root, {"proc/self/cgroup": cgroup, "proc/self/mountinfo": mounts})
    write(root / "cg", files)
    return MemoryLimit(root)


def test_hard_limit_ignores_the_one_that_only_slows_a_process(tmp_path: Path) -> None:
    files = {"memory.max": 100 * MIB, "memory.high": 10 * MIB, "memory.stat": "anon 1\n"}

    assert machine(tmp_path, "0::/\n", V2_MOUNT, files).read() == (1, 10 * MIB)
    assert MemoryLimit(tmp_path, is_hard=True).read() == (1, 100 * MIB)


def container(root: Path, used_mib: int) -> MemoryLimit:
    """Return a limit of 100 MiB, of which the page cache fills all that isn't used."""
    stat = f"anon {used_mib * MIB}\nfile {(100 - used_mib) * MIB}\nshmem 0\n"
    return machine(root, "0::/\n", V2_MOUNT, {"memory.max": 100 * MIB, "memory.stat": stat})


@pytest.mark.parametrize(("shown", "directory"), [("/", "docker/a\\x2db/"), ("/docker/a\\134x2db", "")])
def test_version_1_counts_anonymous_and_shared_memory(tmp_path, shown, directory):
    stat = "cache 900\nrss 1\ntotal_cache 900\ntotal_rss 60\ntotal_shmem 5\n"
    files = {f"{directory}memory.limit_in_bytes": "1000\n", f"{directory}memory.stat": stat}

    limit = machine(tmp_path, "4:memory:/docker/a\\x2db\n0::/\n", OTHER_MOUNTS + V1_MOUNT.format(shown), files)

    assert limit.read() == (65, 1000)


def test_version_1_reports_the_limit_of_a_hidden_ancestor(tmp_path):
    files = {"memory.limit_in_bytes": 2**63 - 4096, "memory.stat": "hierarchical_memory_limit 1000\ntotal_rss 900\n"}

    assert machine(tmp_path, "4:memory:/task/a\n", V1_MOUNT.format("/task/a"), files).read() == (900, 1000)


def test_version_2_reports_the_fullest_of_the_nested_limits(tmp_path):
    files = {
        "a/b/c/memory.max": "max\n",
        "a/b/memory.max": "1000\n",
        "a/b/memory.stat": "anon 100\nfile 900\nshmem 5\n",
        "a/memory.max": "4000\n",
        "a/memory.high": "2000\n",
        "a/memory.stat": "anon 1500\nfile 500\nshmem 5\n",
    }

    assert machine(tmp_path, "0::/a/b/c\n", V2_MOUNT, files).read() == (1505, 2000)


@variants.quick(
    "0::/\\n-46 36 0:42 / /cg rw,relatime - cgroup2 cgroup2 rw\\n-files0",
    "0::/../other\\n-46 36 0:42 / /cg rw,relatime - cgroup2 cgroup2 rw\\n-files5",
)
@pytest.mark.parametrize(
    ("cgroup", "mounts", "files"),
    [
        ("0::/\n", V2_MOUNT, {"memory.max": "max\n", "memory.stat": "anon 1\n"}),
        ("4:memory:/\n", V1_MOUNT.format("/"), {"memory.limit_in_bytes": 2**63 - 4096, "memory.stat": "total_rss 1"}),
        ("0::/\n", V2_MOUNT, {"memory.max": 0, "memory.stat": "anon 1\n"}),
        ("0::/\n", V2_MOUNT, {"memory.max": 5}),
        ("0::/\n", V2_MOUNT, {"memory.max": 5, "memory.stat": "anon\n"}),
        ("0::/../other\n", V2_MOUNT, {"memory.max": 5, "memory.stat": "anon 1\n"}),
        ("nonsense\n", V2_MOUNT, {}),
        ("0::/\n", "nonsense\n", {}),
    ],
)
def test_missing_or_unreadable_limit_is_no_limit(tmp_path, cgroup, mounts, files):
    assert MemoryLimit(tmp_path).read() is None
    assert machine(tmp_path, cgroup, mounts, files).read() is None


@pytest.mark.long
def test_memory_warning_follows_the_use_and_is_logged_once_an_hour(tmp_path, caplog):
    async def story():
        warnings = EarlyWarnings("n1", memory_limit=container(tmp_path, 85))
        warnings.start()
        seen = [(len(warnings.texts()), len(caplog.messages))]
        for used_mib, seconds in ((86, CHECK_SECONDS), (10, CHECK_SECONDS), (99, CHECK_SECONDS), (99, REPEAT_SECONDS)):
            container(tmp_path, used_mib)
            await asyncio.sleep(seconds + 1)
            seen.append((len(warnings.texts()), len(caplog.messages)))
        warnings.stop()
        await asyncio.sleep(2 * REPEAT_SECONDS)
        return seen

    assert run(story()) == [(0, 0), (1, 1), (0, 1), (1, 1), (1, 2)]
    assert len(caplog.messages) == 2
    assert "86 of 100 MiB" in caplog.messages[0]


async def test_first_warning_is_logged_on_a_loop_whose_clock_moves_between_readings(tmp_path, monkeypatch, caplog):
    warnings = EarlyWarnings("n1", memory_limit=container(tmp_path, 90))

    with monkeypatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "time", count().__next__)
        warnings.start()
    warnings.stop()

    assert len(caplog.messages) == 1


@variants.quick("authority-20-said3")
@pytest.mark.parametrize(
    ("certificate", "days_left", "said"),
    [
        ("node", 22, []),
        ("node", 20, ["its certificate expires"]),
        ("node", -1, ["its certificate expired"]),
        ("authority", 20, ["its certificate expired", "a CA certificate expires"]),
    ],
)
def test_certificates_are_announced_three_weeks_before_they_expire(tmp_path, certificate, days_left, said):
    credentials = Credentials(Certificates(tmp_path / "certs").good("node", "n1"), "n1")
    now = credentials.current().expiries[certificate] - days_left * DAY

    texts = EarlyWarnings("n1", credentials, wall_clock=lambda: now).texts()

    assert [text.partition(" on ")[0] for text in texts] == said


def test_unusable_certificate_files_are_announced_until_they_are_repaired(tmp_path):
    certificates = Certificates(tmp_path / "certs")
    warnings = EarlyWarnings("n1", Credentials(certificates.good("node", "n1"), "n1"))

    (tmp_path / "certs/n1.key").write_text("damaged")
    assert [text.partition(",")[0] for text in warnings.texts()] == ["its certificate files are unusable"]

    certificates.good("node", "n1")
    assert warnings.texts() == []


async def test_node_warns_in_its_log_status_and_metrics_until_the_cause_ends(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(assembly, "MemoryLimit", lambda **_: container(tmp_path, 90))
    certificates = Certificates(tmp_path / "certs")
    old = certificates.authority.issue("node", "n1", days=5)

    async with aegis.open(node_id="n1", listen="127.0.0.1:0", tls=aegis.Tls(old.cert)) as db:
        before = (await db.status())[0].report["warnings"]
        certificates.good("node", "n1")
        after = (await db.status())[0].report["warnings"]
        metrics = {sample.name: sample.value for sample in node_metrics(db.node)}

    assert [text.split()[:2] for text in before] == [["its", "certificate"], ["memory", "is"]]
    assert after == before[1:]
    assert {f"node=n1: {text}" for text in before} <= {*caplog.messages}
    assert (metrics["aegis_memory_used_bytes"], metrics["aegis_memory_limit_bytes"]) == (90 * MIB, 100 * MIB)


@pytest.mark.parametrize(
    ("hours_until_expiry", "peer_lasts_hours_longer", "found"),
    [(-0.1, 2, {"n2"}), (-0.1, 0.5, set()), (0.1, 2, set())],
    ids=["only its own has expired", "both expire together", "none has expired"],
)
async def test_successor_needs_a_certificate_that_outlasts_an_expired_one(
    tmp_path, hours_until_expiry, peer_lasts_hours_longer, found
):
    authority = Certificates(tmp_path / "certs").authority
    peer = aegis.Tls(authority.issue("node", "n2", days=5).cert)
    peer_expiry = datetime.fromtimestamp(Credentials(peer, "n2").current().expiries["node"], UTC)
    issued = peer_expiry - timedelta(days=5, hours=peer_lasts_hours_longer)
    own = Credentials(aegis.Tls(authority.issue("node", "n1", days=5, now=issued).cert), "n1")
    now = own.current().expiries["node"] - hours_until_expiry * 3600

    async with aegis.open(node_id="n2", listen="127.0.0.1:0", tls=peer) as db:
        addresses = {"n2": db.node.options.peer_info.client_address, "n3": NOBODY, "n4": ""}
        successors = await EarlyWarnings("n1", own, wall_clock=lambda: now).find_successors(addresses)

    assert successors == found


def test_alert_rules_have_the_same_thresholds():
    rules = (Path(__file__).parents[4] / "deploy/prometheus/aegis.rules.yml").read_text()

    assert f"aegis_memory_limit_bytes > {early_warnings.MEMORY_WARNING_SHARE}\n" in rules
    assert f"time() < {early_warnings.EXPIRY_WARNING_SECONDS // DAY} * {DAY}\n" in rules
