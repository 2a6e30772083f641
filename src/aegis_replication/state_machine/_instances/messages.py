"""The commands and queries that address instances. A class name and a key identify an instance.

Footprints name the instance's key, so routing and roles apply as for keys. Transactions never lock an instance.
"""

from typing import TypeAlias

import msgspec

from aegis_replication.log import FORMAT_COORDINATION
from aegis_replication.state_machine.commands import KEYS_PER_REPLY_MAX, Page
from aegis_replication.state_machine.limits import KeyValueLimits, check_between
from aegis_replication.state_machine.message import Footprint, Message


class CallInstance(Message, frozen=True, tag=60):
    """Run a @command on an instance, creating the instance if it is absent. Result: that of the method."""

    class_name: str
    key: bytes
    call: bytes  # the encoded array [method name, arguments...]

    result = msgspec.Raw
    format_lowest = FORMAT_COORDINATION

    def footprint(self) -> Footprint:
        """Return the key, as written."""
        return Footprint(written=(self.key,))

    def validate(self, limits: KeyValueLimits) -> None:
        """Check the size of the key. The leader checks the call against the class."""
        limits.check(self.key)


class DeleteInstance(Message, frozen=True, tag=61):
    """Remove an instance. Result: whether it existed."""

    class_name: str
    key: bytes

    result = bool
    format_lowest = FORMAT_COORDINATION

    def footprint(self) -> Footprint:
        """Return the key, as written."""
        return Footprint(written=(self.key,))

    def validate(self, limits: KeyValueLimits) -> None:
        """Check the size of the key."""
        limits.check(self.key)


class QueryInstance(Message, frozen=True, tag=62):
    """Run a @query on an instance, or on the initial state if it is absent. Result: that of the method."""

    class_name: str
    key: bytes
    call: bytes

    result = msgspec.Raw

    @property
    def obeys_locks(self) -> bool:
        """False, because a lock on a key doesn't cover the instances with that key."""
        return False

    def footprint(self) -> Footprint:
        """Return the key, as read."""
        return Footprint(read=(self.key,))

    def validate(self, limits: KeyValueLimits) -> None:
        """Accept any key: the instance may have been created under a higher limit."""


class ListInstances(Message, frozen=True, tag=63):
    """Read the keys of a class's instances in [start, end). Result: a Page with empty values and versions of 0."""

    class_name: str
    start: bytes = b""
    end: bytes | None = None
    limit: int = 1_000

    result = Page

    @property
    def obeys_locks(self) -> bool:
        """False, because a lock on a key doesn't cover the instances with that key."""
        return False

    def footprint(self) -> Footprint:
        """Return the range, as read."""
        return Footprint(scanned=((self.start, self.end),))

    def validate(self, limits: KeyValueLimits) -> None:
        """Check the page size."""
        check_between("limit", self.limit, 1, KEYS_PER_REPLY_MAX)


InstanceCommand: TypeAlias = CallInstance | DeleteInstance
InstanceQuery: TypeAlias = QueryInstance | ListInstances
