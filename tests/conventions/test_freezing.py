"""The hook for PyInstaller bundles the modules that the package imports by name."""

import pkgutil
import runpy
import tomllib
from importlib import import_module
from pathlib import Path

import aegis_replication


def test_hook_bundles_every_module_but_those_for_frameworks():
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    module, function = project["entry-points"]["pyinstaller40"]["hook-dirs"].split(":")
    [folder] = getattr(import_module(module), function)()
    names = {each.name for each in pkgutil.walk_packages(aegis_replication.__path__, "aegis_replication.")}

    hook = runpy.run_path(f"{folder}/hook-aegis_replication.py")

    assert {name.split(".")[1] for name in names - {*hook["hiddenimports"]}} == {"contrib", "testing", "_freezing"}
    assert "aegis_replication/_server/http/status_page/static" in dict(hook["datas"]).values()
