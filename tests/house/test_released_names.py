"""Every name that a release documented or exported can still be imported.

tests/golden/released-names.txt holds the paths that README, docs, examples and benchmarks showed at 316b77d and
6b86c63, and the names of each `__all__`. A release adds lines to it, and no line is ever removed.
"""

import re
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name

from aegis_replication._base.aliases import MOVED_MODULES, is_moved

ROOT = Path(__file__).parents[2]
NAMES = (ROOT / "tests" / "golden" / "released-names.txt").read_text(encoding="utf-8").split()


def exists(name):
    try:
        resolve_name(f"aegis_replication.{name}")
    except (ImportError, AttributeError):
        return False
    return True


def test_every_released_name_exists():
    assert [name for name in NAMES if not exists(name)] == []
    assert not exists("client.client.never_released")


def test_an_old_path_gives_the_same_module_as_the_new_one():
    for old, new in MOVED_MODULES.items():
        module = import_module(f"aegis_replication.{old}")

        assert module is import_module(f"aegis_replication.{new}")
        assert module.__spec__.name == f"aegis_replication.{new}"


def test_old_paths_work_as_attributes_and_with_python_m():
    program = (
        "import aegis_replication as aegis, runpy\n"
        "assert aegis.client.transactions.Transaction is aegis.Transaction\n"
        "assert aegis._client.transactions.__path__\n"
        "from aegis_replication.node import Node, clock\n"
        "assert 'LoadPlan' in runpy.run_module('aegis_replication.bench.load')"
    )

    ran = subprocess.run([sys.executable, "-W", "error", "-c", program], capture_output=True, text=True)

    assert ran.returncode == 0, ran.stderr


def paths_in(*patterns):
    """Return each dotted path below the package that the files name, with its file."""
    files = [file for pattern in patterns for file in ROOT.glob(pattern)]
    texts = {file: file.read_text(encoding="utf-8").replace(" import ", ".") for file in files}
    return [(path, file) for file in files for path in re.findall(r"aegis_replication\.([\w.]+)", texts[file])]


def test_docs_and_examples_show_no_internal_path():
    shown = paths_in("README.md", "docs/**/*.md", "examples/*.py")

    assert [(path, file) for path, file in shown if re.search(r"\b_[a-z]", path)] == []


def test_the_project_uses_no_old_path():
    used = paths_in("*.md", "docs/**/*.md", "examples/*.py", "benchmarks/*.py", "tools/*.py", "src/**/*.py")

    old = [(path, file) for path, file in used if any(is_moved(path.rsplit(".", cut)[0]) for cut in range(4))]

    assert [(path, file.name) for path, file in old] == [("processes", "hot_keys.py")]  # also runs on earlier commits
