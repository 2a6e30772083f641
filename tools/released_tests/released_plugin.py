"""The pytest plugin that run.py copies beside a release's tests. It selects files, and serves moved private modules."""

import json
import sys
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType

import pytest

TREE = Path(__file__).parent
PLAN = json.loads((TREE / "plan.json").read_text(encoding="utf-8"))
SELECTED = [TREE / path for path in PLAN["selected"]]
MOVED: dict[str, str] = PLAN["moved"]


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    """Leave out the files that aren't selected.

    Naming the others as arguments would also collect those that need other programs, which `make test` leaves out.
    """
    return (collection_path.is_file() and not any(map(collection_path.is_relative_to, SELECTED))) or None


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the errors of the failures that have no excuse. pytest's own summary would bury them among the others."""
    for report in (*terminalreporter.getreports("failed"), *terminalreporter.getreports("error")):
        if {report.nodeid, report.nodeid.partition("[")[0]}.isdisjoint(PLAN["excused"]):
            terminalreporter.write_line(f"FAILED {report.nodeid}\n{report.longreprtext}")


class MovedModules(MetaPathFinder, Loader):
    """Imports a moved module by its old name, and provides an empty package where its old package is gone."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        """Return the spec for an old name, or `None` for any other."""
        if any(f"{old}.".startswith(f"{name}.") for old in MOVED):
            return ModuleSpec(name, self, is_package=name not in MOVED)
        return None

    def exec_module(self, module: ModuleType) -> None:
        """Replace a module with the one at its new path."""
        if module.__name__ in MOVED:
            sys.modules[module.__name__] = import_module(MOVED[module.__name__])


sys.meta_path.append(MovedModules())
