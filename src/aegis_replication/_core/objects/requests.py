"""The requests of clients about objects, and their answers. docs/internals/wire.md lists them."""

from typing import Any, Final, Literal, TypeAlias

import msgspec

from aegis_replication._core.objects.records import Piece
from aegis_replication._core.objects.version_vectors import Number, Versions
from aegis_replication.errors import InvalidArgument, LimitExceeded
from aegis_replication.vector_clock.codec import is_unicode

NAME_BYTES_MAX: Final = 1024
WINDOW: Final = 1024  # so many updates of one session may be without an answer
WAIT_MS_MAX: Final = 5000  # for which a node keeps a Wait
LEAVE_MS: Final = 10_000  # for which a node refuses updates after a Leave
ROWS_PER_PAGE: Final = 500

Level: TypeAlias = Literal["one", "quorum", "all"]


class _Request(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """An array of a tag, the name of an object, and further fields."""

    name: str


class Open(_Request, frozen=True, tag="open"):
    """Open a session, which ends with the node's process. The result is its id."""


class Update(_Request, frozen=True, tag="update"):
    """Call a method that changes the object, once for each `sequence` of a session."""

    kind: str
    call: bytes  # see `methods.encode_call`
    needs: Versions  # the node refuses unless it has these changes
    session: bytes
    sequence: Number
    floor: Number  # the lowest sequence whose answer the client still waits for


class Query(_Request, frozen=True, tag="query"):
    """Call a method that reads the object. The result is in the form of `values.pack`."""

    kind: str
    call: bytes
    needs: Versions


class Wait(_Request, frozen=True, tag="wait"):
    """Wait at most `wait_ms` for a goal. The result is None if it was reached, else the members that are missing.

    * "spread": the number of members that `level` requires have the changes `marks`.
    * "gathered": this node has all changes that this number of members had when the request arrived.
    * "changed": the object has a change that isn't in `marks`.

    The level "one" refers to the node that receives the request. A wait without name and type covers all objects.
    """

    kind: str
    goal: Literal["spread", "gathered", "changed"]
    level: Level
    marks: Versions
    wait_ms: Number


class Listing(_Request, frozen=True, tag="list"):
    """List a page of the objects whose names begin with `name`, starting after the name and type `after`."""

    after: tuple[str, str] = ("", "")


class Export(_Request, frozen=True, tag="export"):
    """Fetch one piece of a copy of all objects. The request for the first piece creates the copy. The name is empty."""

    transfer: Number  # drawn by the client
    position: Number


class Import(_Request, frozen=True, tag="import"):
    """Upload one piece of an exported copy. The last piece starts the merge. The name is empty."""

    transfer: Number
    piece: Piece


class Leave(_Request, frozen=True, tag="leave"):
    """Refuse updates for LEAVE_MS. The reply carries the node's full version vector. The name is empty."""


Changing: TypeAlias = Open | Update | Import | Leave
Reading: TypeAlias = Query | Wait | Listing | Export


class Answer(msgspec.Struct, frozen=True, array_like=True):
    """The reply to any object request: its result, and the changes that the client has observed or made with it."""

    result: Any = None
    marks: Versions = {}
    is_from_outsider: bool = False  # of a query: the node's peers refuse it, so it receives no more updates


def check_name(name: object) -> None:
    """Raise InvalidArgument or LimitExceeded unless `name` can name an object."""
    if not isinstance(name, str) or not name or not is_unicode(name):
        raise InvalidArgument(f"object name {name!r}: give text, such as 'visits'")
    if (size := len(name.encode())) > NAME_BYTES_MAX:
        raise LimitExceeded("the name of an object", size, NAME_BYTES_MAX, key=name, remedy="use a shorter name")
