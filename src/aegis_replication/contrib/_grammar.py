"""The grammar of a location: a path or URL, and then its parameters."""

import functools
import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, get_type_hints
from urllib.parse import unquote

from aegis_replication.config import RaftOptions
from aegis_replication.errors import ConfigError
from aegis_replication.transport.credential_files import decode_text

MEMORY: Final = "memory://"

_FORMS: Final = "give a directory, or a URL such as 'aegis:///var/lib/shop' or 'aegis://n1:7480,n2:7480'"
_ESCAPE: Final = "write a directory that has '?' in its path as 'aegis://' and its absolute path, with %3F for the '?'"
_SITE: Final = re.compile(r"[A-Za-z0-9_.-]{1,64}")
_PARAMETERS_MARK: Final = re.compile(r"\?(?=[^?/]*=)")  # any other "?" in a plain path belongs to a file's name

Readers = Mapping[str, Callable[[str], Any]]


def _boolean(text: str) -> bool:
    """Return the value of "true" or "false". Raises KeyError."""
    return {"true": True, "false": False}[text.lower()]


_COMMON_PARAMETERS: Final[Readers] = {
    "site": str,
    "timeout": float,
    "cluster": str,
    "token_file": lambda path: decode_text(Path(path).read_bytes()).strip(),
}
_CLUSTER_PARAMETERS: Final[Readers] = {
    **_COMMON_PARAMETERS,
    **dict.fromkeys(("tls_cert", "tls_key", "tls_ca"), str),
    "insecure": _boolean,
}
_NODE_PARAMETERS: Final[Readers] = {
    **_COMMON_PARAMETERS,
    **dict.fromkeys(("store", "consistency_level", "node_id", "host", "zone"), str),
    **dict.fromkeys(("value_bytes", "memory_bytes"), int),
    "shards": lambda text: text if text == "auto" else int(text),
    **{
        name: _boolean if hint is bool else int if hint in (int, int | None) else float
        for name, hint in get_type_hints(RaftOptions).items()
    },
}


@dataclass(frozen=True)
class Location:
    """A parsed location."""

    place: str  # a directory, a cluster's URL, or MEMORY
    is_directory: bool
    parameters: tuple[tuple[str, str], ...]  # without the site
    site: str

    @property
    def prefix(self) -> str:
        """The start of the backends' keys; "" without a site."""
        return f"site={self.site}/" if self.site else ""

    @property
    def is_cluster(self) -> bool:
        """Whether the nodes run by themselves, so that the location has no settings for them."""
        return not self.is_directory and self.place != MEMORY

    def has_place_of(self, other: Location) -> bool:
        """Return whether both locations name the same database. Sites share all keys but those of the backends."""
        places = {os.path.realpath(each.place) if each.is_directory else each.place for each in (self, other)}
        return len(places) == 1

    def arguments(self) -> dict[str, Any]:
        """Return the values of the parameters. Errors quote no value, which might be a misplaced token."""
        readers = _CLUSTER_PARAMETERS if self.is_cluster else _NODE_PARAMETERS
        found = {}
        for name, text in self.parameters:
            if name not in readers:
                known = ", ".join(readers) + (f". Or {_ESCAPE}" if self.is_directory else "")
                raise ConfigError(f"the location has the unknown parameter {name[:12]!r}: use one of {known}")
            try:
                found[name] = readers[name](text)
            except OSError as error:
                raise ConfigError(f"the location's {name} can't be read: {error.strerror}") from None
            except ValueError, KeyError:
                raise ConfigError(f"the location's {name} is invalid: see the documentation of client_for") from None
        return found


def parse(location: object) -> Location:
    """Return the parts of a location, which is text or a path object. Raises ConfigError."""
    text = os.fspath(location) if isinstance(location, os.PathLike) else location
    if not isinstance(text, str) or not text or _PARAMETERS_MARK.match(text):
        raise ConfigError(f"the location is {'empty' if isinstance(text, str) else repr(location)}: {_FORMS}")
    return _parse(text)


@functools.cache
def _parse(text: str) -> Location:
    """Do as `parse`. The backends call it for each request."""
    place, _, query = text.partition("?")
    is_directory = "://" not in place or place.startswith("aegis:///") or _has_drive(place.removeprefix("aegis://"))
    if "://" in place:
        place = unquote(place.removeprefix("aegis://")) if is_directory else place
        place = place[1:] if _has_drive(place[1:]) else place  # the slash of "aegis:///C:/shop"
    elif ":" in place.partition("/")[0] and not _has_drive(place):
        raise ConfigError(f"the location is neither a URL nor a plain path: {_FORMS}")
    else:
        place, query = _split_path(text)
    pairs = (pair.partition("=") for pair in query.split("&") if pair)
    parameters = {name: unquote(value) for name, _, value in pairs}
    site = parameters.pop("site", None)
    if site is not None and not _SITE.fullmatch(site):
        raise ConfigError("the location's site is invalid: give 1 to 64 ASCII letters, digits, '_', '.' or '-'")
    place = os.path.expanduser(place) if is_directory else place
    return Location(place, is_directory, tuple(parameters.items()), site or "")


def _split_path(text: str) -> tuple[str, str]:
    """Return the directory and the parameters of a plain path. Raises ConfigError if that is ambiguous."""
    if (mark := _PARAMETERS_MARK.search(text)) is None:
        place, _, rest = text.partition("?")
        # Release 0.4.0 has put the data of "shop?" into "shop".
        return place if not rest.strip("&") and _exists(place) and not _exists(text) else text, ""
    place = text[: mark.start()]
    if _exists(text):  # its data mustn't be left behind unnoticed
        raise ConfigError(
            f"the location has parameters, but is also the path of an existing directory. To keep that data, "
            f"{_ESCAPE}. To use {place!r} with the parameters, move that directory away"
        )
    return place, text[mark.end() :]


def _exists(path: str) -> bool:
    """Return whether there is a file, directory or link at `path`."""
    return os.path.lexists(os.path.expanduser(path))


def _has_drive(path: str) -> bool:
    """Return whether `path` begins at the root of a drive, as "C:/shop" does on Windows. "c:7480" doesn't."""
    drive, rest = os.path.splitdrive(path)
    return drive.endswith(":") and rest.startswith(("/", os.sep))
