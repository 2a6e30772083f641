"""Old import paths lead to the moved modules, and the docs and examples show only today's public paths.

tests/golden/moved-modules.txt lists the old paths.
"""

import pkgutil
import re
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

ROOT = Path(__file__).parents[2]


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


def test_old_import_path_gives_same_module_as_new_path():
    for old in {*MOVED_MODULES, *(ROOT / "tests" / "golden" / "moved-modules.txt").read_text(encoding="utf-8").split()}:
        package, _, name = old.rpartition(".")
        new = MOVED_MODULES.get(old) or f"{MOVED_PACKAGES[package]}.{name}"
        module = import_module(f"aegis_replication.{old}")

        assert module is import_module(f"aegis_replication.{new}")
        assert module.__spec__.name == f"aegis_replication.{new}"


def test_stub_of_an_old_path_names_its_new_path():
    stubs = ROOT / "stubs" / "aegis_replication"
    texts = {
        ".".join(path.relative_to(stubs).with_suffix("").parts).removesuffix(".__init__"): path.read_text("utf-8")
        for path in stubs.rglob("*.pyi")
    }

    assert texts
    for old, text in texts.items():
        module = pkgutil.resolve_name(f"aegis_replication.{old}")
        new = f"aegis_replication.{MOVED_PACKAGES[old]}" if old in MOVED_PACKAGES else module.__name__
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
