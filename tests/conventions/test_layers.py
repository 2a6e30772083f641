"""The import contracts hold, and a breach is reported."""

import configparser
import os
import shutil
import subprocess
import sys
from graphlib import TopologicalSorter
from pathlib import Path

import grimp
import pytest

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "src" / "aegis_replication"
CONTRACTS = ROOT / ".importlinter"


@pytest.mark.long
def test_all_import_contracts_are_kept() -> None:
    result = lint_imports(ROOT, ROOT / "src")

    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.long
@pytest.mark.parametrize(
    ("module", "addition", "named"),
    [
        pytest.param("storage/base.py", "import aegis_replication.transport\n", "Layers", id="neighbours-in-one-layer"),
        pytest.param("errors.py", "import aegis_replication.log\n", "Layers", id="upwards"),
        pytest.param("stray.py", "", "aegis_replication.stray", id="module-without-a-layer"),
        pytest.param("_base/ids.py", "import time\n", "No I/O", id="clock-below-the-core"),
    ],
)
def test_import_contract_violation_is_reported(tmp_path: Path, module: str, addition: str, named: str) -> None:
    shutil.copytree(PACKAGE, tmp_path / PACKAGE.name, ignore=shutil.ignore_patterns("__pycache__"))

    with (tmp_path / PACKAGE.name / module).open("a", encoding="utf-8") as file:
        file.write("\n" + addition)
    result = lint_imports(tmp_path, tmp_path)

    assert result.returncode == 1, result.stdout + result.stderr
    assert named in " ".join(result.stdout.split())


def test_the_core_and_all_layers_below_it_are_under_the_no_io_contract() -> None:
    layers = lines("layers", "layers")
    below = {name for line in layers[layers.index("_core") :] for name in line.split(" | ")}

    listed = {name.removeprefix("aegis_replication.") for name in lines("no-io", "source_modules")}

    assert listed == below - {"_base"}  # the contract follows imports into `_base`


def test_no_modules_import_each_other_in_a_cycle() -> None:
    graph = grimp.build_graph(PACKAGE.name, cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}

    ordered = list(TopologicalSorter(imports).static_order())  # raises CycleError, which names the cycle

    assert len(ordered) > 100


def lint_imports(directory: Path, source: Path) -> subprocess.CompletedProcess[str]:
    """Check the project's import contracts on the package in `source`, without a cache."""
    command = Path(sys.executable).with_name("lint-imports")
    assert command.exists(), f"{command} is missing; run: make install"
    return subprocess.run(
        [command, "--config", CONTRACTS, "--no-cache", "--no-logo"],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(source), "COLUMNS": "200"},
        capture_output=True,
        text=True,
        check=False,
    )


def lines(contract: str, option: str) -> list[str]:
    parser = configparser.ConfigParser()
    parser.read(CONTRACTS, encoding="utf-8")
    return parser[f"importlinter:contract:{contract}"][option].split("\n")[1:]
