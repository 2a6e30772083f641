"""Every name that a release documented or exported can still be imported.

tests/golden/released-names.txt holds the paths that README, docs, examples and benchmarks showed at 316b77d and
6b86c63, and the names of each `__all__`. A release adds lines to it, and no line is ever removed.
"""

from pathlib import Path
from pkgutil import resolve_name

NAMES = (Path(__file__).parents[1] / "golden" / "released-names.txt").read_text(encoding="utf-8").split()


def exists(name):
    try:
        resolve_name(f"aegis_replication.{name}")
    except (ImportError, AttributeError):
        return False
    return True


def test_every_released_name_exists():
    assert [name for name in NAMES if not exists(name)] == []
    assert not exists("client.client.never_released")
