"""Every name that a release documented or exported can still be imported, with its members and parameters.

tests/golden/released-names.txt holds the paths that README, docs, examples and benchmarks showed at 316b77d, 6b86c63,
6d7b90e1, b60b47f1, 61251a93, e7efbc8d, bb1a3a88, 8c86adee, 105e7db8, 965082f4 and 64c22c53, and the names of each
`__all__`. released-members.txt holds their attributes, properties, methods and parameters. A release adds lines to both
with tests/support/public_api.py; none is ever removed. The internal classes that only 0.1.0 showed get no more lines.

replaced-members.txt lists the wiring between a node's own parts that 316b77d or 6b86c63 had and that a different design
has replaced. Never add a line to it. moved-modules.txt lists the old paths of released modules.
"""

import inspect
import re
import shutil
import subprocess
import sys
from importlib import import_module
from importlib.util import module_from_spec
from pathlib import Path

import pytest

from aegis_replication import crdt
from aegis_replication._base.aliases import MOVED_MODULES, MOVED_PACKAGES, AliasImporter, is_moved
from aegis_replication.errors import NotLeader
from aegis_replication.simulation import Cluster
from aegis_replication.simulation.cluster import GROUP
from tests.support import public_api
from tests.support.public_api import MISSING, members_of, parameters_of, record, resolve

ROOT = Path(__file__).parents[2]
NAMES = (ROOT / "tests" / "golden" / "released-names.txt").read_text(encoding="utf-8").split()
MEMBERS = (ROOT / "tests" / "golden" / "released-members.txt").read_text(encoding="utf-8").splitlines()

REPLACED = (ROOT / "tests" / "golden" / "replaced-members.txt").read_text(encoding="utf-8").splitlines()
MEMBERS = sorted({*MEMBERS} - {*REPLACED})


def exists(name):
    """Return whether a dotted path names an object, or an attribute of the instances of a class."""
    owner, _, member = name.rpartition(".")
    return resolve(name) is not MISSING or (inspect.isclass(cls := resolve(owner)) and member in members_of(cls))


def signature_of(parameters):
    """Return the signature for text such as "(key, /, default=, *, timeout=, **options)"."""
    words, made = [word for word in parameters.strip("()").split(", ") if word], []
    kind = inspect.Parameter.POSITIONAL_ONLY if "/" in words else inspect.Parameter.POSITIONAL_OR_KEYWORD
    for word in words:
        name, stars = word.strip("*="), word.count("*")
        if word not in ("/", "*"):
            own = (kind, inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)[stars]
            made.append(inspect.Parameter(name, own, default=... if word.endswith("=") else inspect.Parameter.empty))
        if word == "/" or stars:
            kind = inspect.Parameter.KEYWORD_ONLY if stars else inspect.Parameter.POSITIONAL_OR_KEYWORD
    return inspect.Signature(made, __validate_parameters__=False)


def accepts_calls_of(today, released):
    """Return whether the parameters `today` accept the shortest and the longest calls of those `released`."""
    new, old = signature_of(today), signature_of(released).parameters.values()
    named = [each for each in old if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)]
    more_args = ["more"] * any(each.kind == each.VAR_POSITIONAL for each in old)
    more_options = {each.name: "more" for each in old if each.kind == each.VAR_KEYWORD}
    required = [each for each in named if each.default is each.empty]
    for given, highest in ((required, 0), (named, 0), (named, 1)):  # by keyword where possible, then by position
        args = [each.name for each in given if each.kind <= highest] + more_args * highest
        try:
            bound = new.bind(*args, **{each.name: each.name for each in given if each.kind > highest}, **more_options)
        except TypeError:
            return False
        by_name = {each.name for each in named if each.kind != each.POSITIONAL_ONLY}
        if any(value != name for name, value in bound.arguments.items() if type(value) is str and value in by_name):
            return False
    return True


@pytest.mark.linux  # it imports the gRPC transport
def test_every_released_name_exists():
    assert [name for name in NAMES if not exists(name)] == []
    assert not exists("client.client.never_released")


@pytest.mark.linux  # it imports the gRPC transport
def test_every_released_attribute_property_and_method_exists():
    names = {line.partition("(")[0] for line in MEMBERS}

    assert sorted(name for name in names if not exists(name)) == []
    assert not exists("crdt.List.never_released")


@pytest.mark.linux  # it imports the gRPC transport
def test_every_released_call_is_still_accepted():
    calls = [line.partition("(") for line in MEMBERS if "(" in line]
    today = {name: parameters_of(resolve(name)) for name, _, _ in calls}

    changed = [(name, today[name], f"({old}") for name, _, old in calls if today[name] != f"({old}"]

    assert len(calls) > 1000
    assert [each for each in changed if not (each[1] and accepts_calls_of(*each[1:]))] == []


@pytest.mark.linux  # it imports the gRPC transport
def test_recording_a_release_keeps_all_lines_and_adds_members_of_public_classes_only(tmp_path, monkeypatch):
    internal = ("node.Node", "engine.replica.Replica", "engine.engine.ReplicationEngine", "consensus.lease.Lease")
    internal += ("storage.directory.DirectoryStorage", "processes.LocalProcesses", "link_proxy.LinkProxy")
    for name in (*internal, "bench.kv.KvBench", "wire.Request", "consensus.raft.Raft"):
        monkeypatch.setattr(resolve(name), "added_later", 1, raising=False)
    monkeypatch.setattr(public_api, "_declared", public_api._declared.__wrapped__)  # its cache lacks the new member
    members = Path(shutil.copy(ROOT / "tests" / "golden" / "released-members.txt", tmp_path))

    record(ROOT, tmp_path)

    lines = members.read_text(encoding="utf-8").splitlines()
    assert {*MEMBERS} <= {*lines}
    assert {resolve(line.rpartition(".")[0]).__name__ for line in lines if line.endswith(".added_later")} == {"Raft"}


def test_renamed_members_give_the_same_values_as_their_new_names():
    cluster = Cluster(3, seed=1)
    cluster.put("k", "v")
    leader = cluster.leader()
    follower = next(node for node in cluster.nodes if node != leader)
    replica = cluster.hosts[follower].replica(GROUP)

    assert replica.raft.peers == replica.raft.peer_addresses != {}
    assert replica.raft.why_not(leader, replica.raft.peer_infos[leader]) == ""
    assert replica.introduce == replica.on_introduction
    assert replica.raft.read(here=True) + 1 == replica.raft.ask_leader()
    with pytest.raises(NotLeader):
        replica.raft.read(by_lease=False)
    assert (crdt.List.EMPTY, crdt.Text.EMPTY) == ((), "")


@pytest.mark.parametrize(
    ("today", "is_accepted"),
    [
        ("(key, value=, more=, *, timeout=, ttl=)", True),
        ("(key, value=, **options)", True),
        ("(key, value=)", False),
        ("(key, value, *, timeout=)", False),
        ("(name, value=, *, timeout=)", False),
        ("(key, more=, value=, *, timeout=)", False),
        ("(key, *, value=, timeout=)", False),
    ],
)
def test_a_removed_renamed_moved_or_newly_required_parameter_is_detected(today, is_accepted):
    assert accepts_calls_of(today, "(key, value=, *, timeout=)") == is_accepted


def test_old_import_path_gives_same_module_as_new_path():
    for old in {*MOVED_MODULES, *(ROOT / "tests" / "golden" / "moved-modules.txt").read_text(encoding="utf-8").split()}:
        package, _, name = old.rpartition(".")
        new = MOVED_MODULES.get(old) or f"{MOVED_PACKAGES[package]}.{name}"
        module = import_module(f"aegis_replication.{old}")

        assert module is import_module(f"aegis_replication.{new}")
        assert module.__spec__.name == f"aegis_replication.{new}"


def test_each_documented_old_path_has_a_stub_that_names_its_new_path():
    stubs = ROOT / "stubs" / "aegis_replication"
    texts = {
        ".".join(path.relative_to(stubs).with_suffix("").parts).removesuffix(".__init__"): path.read_text("utf-8")
        for path in stubs.rglob("*.pyi")
    }

    documented = {path for name in NAMES for cut in range(4) if is_moved(path := name.rsplit(".", cut)[0])}

    assert documented - texts.keys() == {"state_machine.key_value"}  # its stub lies in src/
    for old, text in texts.items():
        new = f"aegis_replication.{MOVED_PACKAGES[old]}" if old in MOVED_PACKAGES else resolve(old).__name__
        assert text == f"from {new} import *\n"


@pytest.mark.parametrize("path", ["consensus.never_released", "client.rpc"])
def test_old_package_has_no_unknown_module_and_no_new_subpackage(path):
    with pytest.raises(ModuleNotFoundError):
        import_module(f"aegis_replication.{path}")


def test_old_paths_work_as_attributes_and_with_python_m():
    program = (
        "import aegis_replication as aegis, runpy\n"
        "assert aegis.client.transactions.Transaction is aegis.Transaction\n"
        "assert aegis._client.transactions.__path__\n"
        "assert aegis.state_machine.key_value.KeyValueMachine\n"
        "assert not hasattr(aegis.state_machine, 'never_released')\n"
        "from aegis_replication.node import Node, clock\n"
        "assert 'LoadPlan' in runpy.run_module('aegis_replication.bench.load')"
    )

    ran = subprocess.run([sys.executable, "-W", "error", "-c", program], capture_output=True, text=True)

    assert ran.returncode == 0, ran.stderr


def test_module_that_a_waiting_thread_gets_for_an_old_path_has_the_moved_names(monkeypatch):
    name = "aegis_replication.state_machine.key_value"
    spec = AliasImporter().find_spec(name, None)
    monkeypatch.setitem(sys.modules, name, first := module_from_spec(spec))

    spec.loader.exec_module(first)

    assert first.KeyValueMachine is sys.modules[name].KeyValueMachine


def paths_in(*patterns):
    """Return each dotted path below the package that the files name, with its file."""
    files = [file for pattern in patterns for file in ROOT.glob(pattern)]
    texts = {file: file.read_text(encoding="utf-8").replace(" import ", ".") for file in files}
    return [(path, file) for file in files for path in re.findall(r"aegis_replication\.([\w.]+)", texts[file])]


def test_docs_and_examples_show_no_internal_path():
    shown = paths_in("README.md", "docs/**/*.md", "examples/*.py")

    assert [(path, file) for path, file in shown if re.search(r"\b_[a-z]", path)] == []


def test_project_uses_no_old_import_path():
    used = paths_in("*.md", "docs/**/*.md", "examples/*.py", "benchmarks/**/*.py", "tools/*.py", "src/**/*.py")

    old = [(path, file) for path, file in used if any(is_moved(path.rsplit(".", cut)[0]) for cut in range(4))]

    assert [(path, file.name) for path, file in old] == [("processes", "hot_keys.py")]  # also runs on earlier commits
