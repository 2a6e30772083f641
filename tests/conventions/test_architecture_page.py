"""The layers and names on docs/internals/architecture.md are those of the package."""

import re
from configparser import ConfigParser
from importlib import import_module
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs" / "internals" / "architecture.md").read_text(encoding="utf-8")


def layers() -> str:
    parser = ConfigParser()
    parser.read(ROOT / ".importlinter")
    lines = parser["importlinter:contract:layers"]["layers"].strip().splitlines()
    return "\n".join(line.strip() for line in lines)


def exists(name: str) -> bool:
    """Return whether `name` is a module of the package or an object in one, such as `_client.client.Client.put`."""
    module, *attributes = name.removeprefix("aegis_replication.").split(".")
    found = import_module(f"aegis_replication.{module}")
    for attribute in attributes:
        if not hasattr(found, attribute):
            try:
                import_module(f"{found.__name__}.{attribute}")
            except ImportError as error:
                return error.name == "rocksdict"  # the module exists, but this Python lacks its dependency
        found = getattr(found, attribute)
    return True


def test_documented_layers_match_import_contracts() -> None:
    drawn = re.search(r"<!-- layers -->\n```\n(.*?)\n```\n<!-- /layers -->", PAGE, re.DOTALL)

    assert drawn is not None
    assert drawn[1] == layers(), f"copy this into docs/internals/architecture.md:\n{layers()}"


def test_table_of_packages_lists_every_layer() -> None:
    table = PAGE.partition("| Package | Contents |")[2].partition("\n\n")[0]

    listed = re.findall(r"`(\w+)`", " ".join(re.findall(r"^\| ([^|]+)", table, re.MULTILINE)))

    assert sorted(listed) == sorted(re.findall(r"\w+", layers()))


def test_every_name_on_the_page_exists() -> None:
    names = set(re.findall(r"`([a-z_]+(?:\.\w+)+)`", PAGE))

    missing = sorted(name for name in names if not exists(name))

    assert len(names) > 50
    assert not missing, f"renamed or gone; put the new names into docs/internals/architecture.md: {missing}"


def test_name_check_detects_missing_names() -> None:
    assert exists("_client.client.Client.put")
    assert not exists("_client.client.Client.never_was")
    assert not exists("_client.never_was")
