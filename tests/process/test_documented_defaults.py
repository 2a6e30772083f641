"""However a node is started, the settings that it runs with are those of docs/reference/settings.md."""

import asyncio
import json
import os
import re
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

import aegis_replication as aegis
from aegis_replication._server import assembly
from aegis_replication._tools.harness.processes import free_ports
from aegis_replication.cli.main import main
from aegis_replication.cluster import Cluster, EnableShards
from aegis_replication.config.settings import settings
from aegis_replication.errors import ConfigError
from tests.support.disk_extra import HAS_ROCKSDICT
from tests.support.free_ports import addresses
from tests.support.settings_in_force import settings_in_force
from tests.support.waiting import until

ROOT = Path(__file__).parents[2]
IGNORED = object()
Settings = dict[str, Any]
STOCK = """
import aegis_replication as aegis

class Stock(aegis.StateMachine):
    @aegis.command
    def clear(self) -> None: ...
"""

# What the reference says about each default that stands for another value, given the node's other settings.
MEANINGS: dict[tuple[str, str], Callable[[Settings], Any]] = {
    ("cluster.node_id", '""'): lambda _: "n1",
    ("cluster.join", "[]"): lambda _: False,
    ("node.advertise", '""'): lambda others: others["node.listen"],
    ("node.peer_advertise", '""'): lambda others: others["node.peer_listen"],
    ("node.host", '""'): lambda _: socket.gethostname(),
    ("node.loop", '"auto"'): lambda _: "uvloop" if find_spec("uvloop") else "asyncio",
    ("node.tls", '"auto"'): lambda others: "require" if others["node.tls_cert"] else "off",
    ("node.tls_key", '""'): lambda others: re.sub(r"\.crt$", ".key", others["node.tls_cert"]),
    ("node.tls_ca", '""'): lambda others: str(Path(others["node.tls_cert"]).parent / "ca.crt"),
    ("node.join_token_file", '""'): lambda _: False,
    ("node.rescue_token_file", '""'): lambda _: False,
    ("sharding.shard_count", "16"): lambda others: 1 if others["sharding.strategy"] == "range" else 16,
    ("storage.store", '"auto"'): lambda _: "memory",
}


def documented_defaults(*ways: str) -> Settings:
    """Return the reference's defaults by key, with its exceptions for these ways to start a node."""
    defaults, exceptions = {}, {}
    for section in (ROOT / "docs/reference/settings.md").read_text(encoding="utf-8").split("\n## ")[1:]:
        title, *lines = section.splitlines()
        for cells in ([cell.strip() for cell in line.split("|")[1:]] for line in lines if line.startswith("| `")):
            value = json.loads(cells[1].strip("`")) if cells[1].startswith("`") else IGNORED
            if title != "Exceptions":
                defaults[f"{title}.{cells[0].strip('`')}"] = value
            elif set(ways) & set(re.findall("`(.+?)`", cells[2])):
                exceptions |= dict.fromkeys(re.findall("`(.+?)`", cells[0]), value)
    assert exceptions.keys() <= defaults.keys()
    return defaults | exceptions


def assert_as_documented(in_force: Settings, given: Settings, *ways: str, is_sharded: bool) -> None:
    """Assert that the node uses the `given` settings, and the documented default of every other one."""
    written = documented_defaults(*ways) | given
    assert in_force.keys() == written.keys(), "tests/support/settings_in_force.py must read each setting"
    assert (in_force["sharding.strategy"] is not None) == is_sharded
    used = {key: value for key, value in in_force.items() if value is not None and written[key] is not IGNORED}
    meanings = {key: MEANINGS.get((key, json.dumps(written[key]))) for key in used}
    assert used == {key: meaning(written) if meaning else written[key] for key, meaning in meanings.items()}


@pytest.fixture(autouse=True)
def in_empty_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, small_segments: None, quick_bootstrap: None
) -> None:
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith("AEGIS_")]:
        monkeypatch.delenv(name)


@pytest.fixture
def ports() -> Settings:
    """The addresses of a node, since a test can't rely on the default ports being free."""
    return dict(zip(("node.listen", "node.peer_listen"), addresses(2), strict=True))


@pytest.fixture
def backup() -> str:
    """The file name of a backup without shards."""
    with aegis.sync.open() as db:
        db.put("k", "v")
        db.backup("plain.backup")
    return "plain.backup"


@contextmanager
def node_process(*flags: str) -> Iterator[Callable[[], Settings]]:
    """Run `aegis node start`, and yield a function that returns the node's settings in force."""
    command = [sys.executable, "-m", "tests.support.settings_in_force", "node", "start", *flags]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment) as node:

        def ask() -> Settings:
            print(file=node.stdin, flush=True)
            return json.loads(node.stdout.readline())

        try:
            yield ask
        finally:
            node.kill()


def founder_flags(ports: Settings) -> list[str]:
    return ["--name", "n1", "--listen", ports["node.listen"], "--peers", f"n1={ports['node.peer_listen']}"]


def joiner_flags(ports: Settings) -> list[str]:
    return ["--listen", ports["node.listen"], "--peer-listen", ports["node.peer_listen"]]


def write_file(values: Settings) -> str:
    Path("aegis.toml").write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in values.items()))
    return "aegis.toml"


def certificate(directory: Path, node: str = "n1") -> str:
    certificate_sets = pytest.importorskip("tests.support.certificate_sets")
    return str(certificate_sets.Certificates(directory / "certs").good("node", node).cert)


COUNT, RANGE = {"sharding.shard_count": 2}, {"sharding.strategy": "range"}
SHARD_FLAGS = [
    pytest.param(["--shards", "2"], COUNT, id="count"),
    pytest.param(["--strategy", "range"], RANGE, id="range", marks=pytest.mark.long),
]
SHARD_ARGUMENTS = [
    pytest.param(None, {}, id="unsharded"),
    pytest.param(2, COUNT, id="count"),
    pytest.param("auto", {"sharding.shard_count": "auto"}, id="auto"),
    pytest.param(
        aegis.Sharding("range", replication_factor=1),
        RANGE | {"replication.replication_factor": 1, "sharding.shard_count": 1},
        id="range",
    ),
]


def test_reference_lists_every_setting() -> None:
    assert list(documented_defaults()) == [key for key, *_ in settings()]


@pytest.mark.parametrize(("flags", "given"), SHARD_FLAGS)
def test_command_uses_the_documented_defaults(ports: Settings, flags: list[str], given: Settings) -> None:
    with node_process(*founder_flags(ports), *flags) as in_force:
        assert_as_documented(in_force(), ports | given, is_sharded=True)


def test_configuration_file_uses_the_documented_defaults(ports: Settings, tmp_path: Path) -> None:
    given = ports | {"node.tls_cert": certificate(tmp_path), "sharding.strategy": "hash", "sharding.split_bytes": 0}
    file = write_file(given | {"cluster.node_id": "n1", "cluster.peers": f"n1={ports['node.peer_listen']}"})

    with node_process("--config", file) as in_force:
        found = in_force()

    assert None not in found.values()  # so each default is compared at least once
    assert_as_documented(found, given, is_sharded=True)


@pytest.mark.long
@pytest.mark.parametrize(("flags", "given"), SHARD_FLAGS)
def test_shard_enable_uses_the_documented_defaults(ports: Settings, flags: list[str], given: Settings) -> None:
    with node_process(*founder_flags(ports)) as in_force:
        assert_as_documented(in_force(), ports, is_sharded=False)

        assert main(["shard", "enable", *flags, "--yes", "--endpoints", ports["node.listen"], "--timeout", "60"]) == 0

        assert_as_documented(in_force(), ports | given, "shard enable", is_sharded=True)


@pytest.mark.long
@pytest.mark.parametrize(("flags", "given"), [pytest.param([], {}, id="unsharded"), *SHARD_FLAGS])
def test_restore_command_uses_the_documented_defaults(
    ports: Settings, backup: str, flags: list[str], given: Settings
) -> None:
    assert main(["restore", backup, "--name", "n1", "--data", "restored", "--cluster", "copy", *flags]) == 0
    named = {"node.data": "restored", "cluster.name": "copy"}

    with node_process("--data", "restored", *founder_flags(ports)) as in_force:
        assert_as_documented(in_force(), ports | named | given, "restore", is_sharded=bool(flags))


@pytest.mark.long
@pytest.mark.parametrize("is_learner", [False, True])
def test_joining_node_uses_the_documented_defaults(ports: Settings, is_learner: bool) -> None:
    listen, peer_listen = addresses(2)
    flags = ["--name", "n2", "--join", listen, *joiner_flags(ports), *["--learner"] * is_learner]
    given = {"cluster.node_id": "n2", "cluster.join": True, "node.learner": is_learner}

    with aegis.sync.open("memory", listen=listen, peers={"n1": peer_listen}) as db, node_process(*flags) as in_force:
        # A future voter is first no member, and then briefly a learner.
        until("the node has joined", lambda: (row := db.members().find("n2")) and row.role != "joining")
        until("the node has its role", lambda: in_force()["node.learner"] == is_learner)

        assert_as_documented(in_force(), ports | given, is_sharded=False)


def test_command_listens_at_the_documented_addresses(backup: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node binds free ports instead of those that it asks for, and is never started."""
    asked, take_port = [], assembly.take_port

    async def record(address: str, *, what: str) -> Any:
        asked.append(address)
        if len(asked) == 2:
            raise ConfigError("both ports were requested")
        return await take_port(f"127.0.0.1:{free_ports(1)[0]}", what=what)

    monkeypatch.setattr(assembly, "take_port", record)
    assert main(["restore", backup, "--name", "n1", "--data", "aegis-data", "--cluster", "copy"]) == 0

    with pytest.raises(ConfigError, match="both ports"):
        asyncio.run(assembly.make_node(aegis.load_config()))

    assert asked == [documented_defaults()[key] for key in ("node.listen", "node.peer_listen")]


@pytest.mark.parametrize(("shards", "given"), SHARD_ARGUMENTS)
async def test_open_uses_the_documented_defaults(shards: Any, given: Settings) -> None:
    async with aegis.open(shards=shards) as db:
        assert_as_documented(await settings_in_force(db._member), given, "open", is_sharded=bool(shards))


async def test_open_with_ports_uses_the_documented_defaults(ports: Settings, tmp_path: Path) -> None:
    tls = aegis.Tls(certificate(tmp_path))

    async with aegis.open(
        "memory", listen=ports["node.listen"], peers={"n1": ports["node.peer_listen"]}, tls=tls
    ) as db:
        found = await settings_in_force(db._member)

    assert_as_documented(found, ports | {"node.tls_cert": tls.cert}, "open", is_sharded=False)


@pytest.mark.parametrize("given", [{}, COUNT, RANGE], ids=["unsharded", "count", "range"])
async def test_open_with_a_file_uses_the_documented_defaults(given: Settings) -> None:
    async with aegis.open(config=write_file(given)) as db:
        found = await settings_in_force(db._member)

    assert_as_documented(found, given, "open(config=...)", is_sharded=bool(given))


@pytest.mark.parametrize(("shards", "given"), SHARD_ARGUMENTS)
async def test_local_cluster_uses_the_documented_defaults(shards: Any, given: Settings) -> None:
    async with aegis.LocalCluster(1, shards=shards) as cluster:
        found = await settings_in_force(cluster._members["n1"])

    assert_as_documented(found, given, "LocalCluster", is_sharded=bool(shards))


@pytest.mark.parametrize(("arguments", "given"), [({}, {}), ({"shards": 2}, COUNT), ({"strategy": "range"}, RANGE)])
async def test_restore_uses_the_documented_defaults(backup: str, arguments: Settings, given: Settings) -> None:
    await aegis.restore(backup, "restored", cluster="copy", **arguments)
    named = {"node.data": "restored", "cluster.name": "copy"}

    async with aegis.open("restored") as db:
        found = await settings_in_force(db._member)

    assert_as_documented(found, named | given, "open", "restore", is_sharded=bool(given))


@pytest.mark.parametrize(("shards", "given"), SHARD_ARGUMENTS[1:])
async def test_enable_shards_uses_the_documented_defaults(shards: Any, given: Settings) -> None:
    async with aegis.open(timeout=60) as db:
        await Cluster(db).enable_shards(shards)

        assert_as_documented(await settings_in_force(db._member), given, "open", "shard enable", is_sharded=True)


async def test_leader_completes_an_enable_request_with_the_documented_defaults() -> None:
    """Clients of earlier releases leave `adaptive` unset, as this request does."""
    async with aegis.open(timeout=60) as db:
        await db.manage(EnableShards(aegis.Sharding("range")))

        assert_as_documented(await settings_in_force(db._member), RANGE, "open", is_sharded=True)


@pytest.mark.long
@pytest.mark.linux  # it uses the gRPC transport
def test_each_setting_of_a_file_takes_effect(ports: Settings, tmp_path: Path) -> None:
    """This also shows that `settings_in_force` reports what the node uses, and not the defaults."""
    cert = Path(certificate(tmp_path, "n7"))
    Path("token").touch(0o600)
    Path("token").write_text("aegis_" + "t" * 43)
    Path("shop.py").write_text(STOCK)
    defaults = documented_defaults()
    given = {key: value - 1 for key, value in defaults.items() if type(value) is int} | ports
    given |= {key: not value for key, value in defaults.items() if type(value) is bool}
    given |= {
        "cluster.node_id": "n7",
        "cluster.name": "orders",
        "node.data": "elsewhere",
        "node.advertise": ports["node.listen"].replace("127.0.0.1", "localhost"),
        "node.peer_advertise": ports["node.peer_listen"].replace("127.0.0.1", "localhost"),
        "node.http": addresses(1)[0],
        "node.host": "h7",
        "node.zone": "east",
        "limits.memory_bytes": 2**36,
        "node.loop": "asyncio",
        "node.log_level": "warning",
        "node.log_format": "json",
        "node.tls": "prefer",
        "node.tls_cert": str(cert),
        "node.tls_key": str(cert.with_suffix(".key").rename(tmp_path / "private.pem")),
        "node.tls_ca": str(cert.with_name("ca.crt").rename(tmp_path / "trusted.pem")),
        "node.tls_client_cert": "optional",
        "node.tls_version_min": "1.2",
        "replication.replication_factor": 1,
        "replication.consistency_level": "all",
        "sharding.shard_count": 2,
        "transport.kind": "both",
        "storage.store": "disk" if HAS_ROCKSDICT else "memory",
    }
    del given["node.learner"]
    tokens = {"node.join_token_file": "token", "node.rescue_token_file": "token"}
    peers = {"cluster.peers": f"n7={ports['node.peer_listen']}"}
    file = write_file(given | tokens | peers | {"node.machines": ["shop.py:Stock"]})
    given |= dict.fromkeys(tokens, True) | {"node.machines": ["Stock"]}

    with node_process("--config", file) as in_force:
        assert_as_documented(in_force(), given, is_sharded=True)

    changed_by_other_tests = {
        "cluster.peers",
        "cluster.join",
        "node.learner",
        "node.state_machine",
        "sharding.strategy",
    }
    assert defaults.keys() - given.keys() == changed_by_other_tests
