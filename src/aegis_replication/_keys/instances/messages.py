"""The commands and queries that address instances. A class name and a key identify an instance.

Footprints name the instance's key, so routing and roles apply as for keys. Transactions never lock an instance.
"""

from typing import Final, TypeAlias

import msgspec

from aegis_replication._keys.instances.patches import Patch
from aegis_replication.errors import InvalidCommand
from aegis_replication.log import FORMAT_COORDINATION, FORMAT_EFFECTS
from aegis_replication.state_machine.base import REFUSED, Failure
from aegis_replication.state_machine.commands import KEYS_PER_REPLY_MAX, Page
from aegis_replication.state_machine.limits import KeyValueLimits, check_between
from aegis_replication.state_machine.message import (
    Message,
    StrictArray,
    accept_any,
    check_key,
    no_keys,
    reads_key,
    reads_range,
    writes_key,
)

STALE_EFFECT: Final = Failure(REFUSED, "the instance has changed since the leader ran this command: send it again")
CALL_AFTER_SWITCH: Final = Failure(REFUSED, "the entry format has changed since this call was admitted: send it again")

SOLE_KEY: Final = b""
"""The key of the instance that `db.machine` addresses, and of the only one of a `state_machine`."""


class CallInstance(Message, frozen=True, tag=60):
    """Run a @command on an instance, creating the instance if it is absent. Result: that of the method.

    From FORMAT_EFFECTS on, a leader runs the command and logs an Effect in its place.
    """

    class_name: str
    key: bytes
    call: bytes  # encodes [method name, arguments...], or {"": method name, parameter: argument...}

    result = msgspec.Raw
    adds_data = False  # the leader judges its effect instead
    format_lowest = FORMAT_COORDINATION
    footprint = writes_key
    validate = check_key  # the leader checks the call against the class


class DeleteInstance(Message, frozen=True, tag=61):
    """Remove an instance. Result: whether it existed."""

    class_name: str
    key: bytes

    result = bool
    adds_data = False
    format_lowest = FORMAT_COORDINATION
    footprint = writes_key
    validate = check_key


class QueryInstance(Message, frozen=True, tag=62):
    """Run a @query on an instance, or on the initial state if it is absent. Result: that of the method."""

    class_name: str
    key: bytes
    call: bytes

    result = msgspec.Raw
    obeys_locks = False  # a lock on a key doesn't cover the instances with that key
    footprint = reads_key
    validate = accept_any  # the instance may have been created under a higher limit


class ListInstances(Message, frozen=True, tag=63):
    """Read the keys of a class's instances in [start, end). Result: a Page with empty values and versions of 0."""

    class_name: str
    start: bytes = b""
    end: bytes | None = None
    limit: int = 1_000

    result = Page
    obeys_locks = False  # a lock on a key doesn't cover the instances with that key
    footprint = reads_range

    def validate(self, limits: KeyValueLimits) -> None:
        """Check the page size."""
        check_between("limit", self.limit, 1, KEYS_PER_REPLY_MAX)


# --- effects ---


class Replace(StrictArray, frozen=True, tag=0):
    """Set or add an attribute."""

    attribute: str
    parts: list[bytes]  # see `encoded.parts_of`


class Edit(StrictArray, frozen=True, tag=1):
    """Change the bytes of an attribute."""

    attribute: str
    patch: Patch


class EditItems(StrictArray, frozen=True, tag=2):
    """Remove keys from a dict attribute, and then write others. A key that is absent is added at the end."""

    attribute: str
    removed: list[bytes]
    written: list[tuple[bytes, Patch]]


AnyEdit: TypeAlias = Edit | EditItems
Change: TypeAlias = Replace | AnyEdit

Meanings: TypeAlias = dict[str, dict[str, str]]
"""The meanings of a class's stored data, such as {"Shop.orders[*].status": {"OPEN": "1"}}; see `_classes.meanings`."""

FIELDS_SUFFIX: Final = " (fields)"
"""The end of a path in Meanings whose names are the fields of an object."""

DEFAULTS_SUFFIX: Final = " (defaults)"
"""The end of a path in Meanings that has the defaults of an object's fields."""

UNIONS_SUFFIX: Final = " (unions)"
"""The end of the path of a struct with `__only_in_unions__`. Only a class's readings have it, and no table."""

CHECKED_SUFFIX: Final = " (checked)"
"""The end of a path whose own record covers all stored values, since a check of the instances; see `doubts`."""

ARRAY_LABEL: Final = "<array>"
MAP_LABEL: Final = "<map>"
"""The labels that a union's alternatives add to a path in place of a tag, if their parts could otherwise share it.

They have no parentheses, so that a node of 0.11.0 ignores such a record. It would compare it with both alternatives.
"""


class Effect(Message, frozen=True, tag=86):
    """The changes and result of a @command. REFUSED unless the instance still has the token `base`. Leaders only."""

    class_name: str
    key: bytes
    base: int
    token: int  # ABSENT_TOKEN if the instance's first command has failed
    index: int
    clock_ms: int
    outcome: bytes  # the encoded result; of a failed command, the type and the message of its exception
    changes: list[Change] = []  # noqa: RUF012 - msgspec copies it
    has_failed: bool = False
    meanings: Meanings = {}  # noqa: RUF012 - those on which the changes rely, if the table may lack them

    result = msgspec.Raw
    format_lowest = FORMAT_EFFECTS
    footprint = writes_key

    def validate(self, limits: KeyValueLimits) -> None:
        """Refuse the command from any client."""
        raise InvalidCommand("only a leader logs an effect: call a command of the class")


class EffectPart(Message, frozen=True, tag=87):
    """Keep a slice of an encoded Effect, and drop any later ones. The last one applies the effect. Leaders only."""

    number: int
    data: bytes
    is_last: bool

    result = msgspec.Raw
    format_lowest = FORMAT_EFFECTS
    footprint = no_keys  # the call was checked with its key
    validate = Effect.validate


class SoleEffect(Effect, frozen=True, tag="="):
    """An Effect for the group's `state_machine`, whose other commands have text as their tags."""


class SoleEffectPart(EffectPart, frozen=True, tag="+"):
    """An EffectPart for the group's `state_machine`."""


class SoleCall(StrictArray, frozen=True, tag="*"):
    """A call of the group's `state_machine` with its arguments by name; see `CallInstance.call`. Never logged."""

    call: bytes


InstanceCommand: TypeAlias = CallInstance | DeleteInstance
InstanceQuery: TypeAlias = QueryInstance | ListInstances
