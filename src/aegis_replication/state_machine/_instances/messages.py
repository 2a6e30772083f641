"""The commands and queries that address instances. A class name and a key identify an instance.

Footprints name the instance's key, so routing and roles apply as for keys. Transactions never lock an instance.
"""

from typing import TypeAlias

import msgspec

from aegis_replication.log import FORMAT_COORDINATION
from aegis_replication.state_machine.commands import KEYS_PER_REPLY_MAX, Page
from aegis_replication.state_machine.limits import KeyValueLimits, check_between
from aegis_replication.state_machine.message import (
    Message,
    accept_any,
    check_key,
    reads_key,
    reads_range,
    writes_key,
)


class CallInstance(Message, frozen=True, tag=60):
    """Run a @command on an instance, creating the instance if it is absent. Result: that of the method."""

    class_name: str
    key: bytes
    call: bytes  # the encoded array [method name, arguments...]

    result = msgspec.Raw
    format_lowest = FORMAT_COORDINATION
    footprint = writes_key
    validate = check_key  # the leader checks the call against the class


class DeleteInstance(Message, frozen=True, tag=61):
    """Remove an instance. Result: whether it existed."""

    class_name: str
    key: bytes

    result = bool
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


InstanceCommand: TypeAlias = CallInstance | DeleteInstance
InstanceQuery: TypeAlias = QueryInstance | ListInstances
