"""Versions for bug reports: this package, Python, formats and installed packages."""

import platform
from importlib.metadata import PackageNotFoundError
from importlib.metadata import version as version_of
from typing import Any, Final

from aegis_replication import __version__, log
from aegis_replication._core.protocol import wire
from aegis_replication.storage.base import FORMAT_VERSION

DEPENDENCIES: Final = ("msgspec", "xxhash", "uvloop")


def versions() -> dict[str, Any]:
    """Return all versions by name. That of a package which isn't installed is None."""
    return {
        "aegis": __version__,
        "python": platform.python_version(),
        "implementation": platform.python_implementation(),
        "system": f"{platform.system()} {platform.release()} {platform.machine()}",
        "protocol_lowest": wire.PROTOCOL_LOWEST,
        "protocol_highest": wire.PROTOCOL_HIGHEST,
        "frame_format": log.FORMAT_HIGHEST,
        "directory_format": FORMAT_VERSION,
        **{part: _installed_version(part) for part in DEPENDENCIES},
    }


def _installed_version(package: str) -> str | None:
    """Return the version of an installed package; None if it isn't installed."""
    try:
        return version_of(package)
    except PackageNotFoundError:
        return None
