"""Classes, and a shard's machine that runs their instances without a cluster."""

from typing import Any

import aegis_replication as aegis
from aegis_replication._core.sharding.catalog_machine import shard_machine
from aegis_replication.log import Kind, make_entry
from aegis_replication.state_machine._instances.messages import CallInstance, QueryInstance
from aegis_replication.state_machine._instances.table import ResidencyLimits
from aegis_replication.state_machine._user.api import call
from aegis_replication.state_machine._user.instance_classes import with_classes
from aegis_replication.state_machine.commands import encode_command, encode_query, join_commands

TINY = ResidencyLimits(small_bytes=45, active_max=2, row_bytes_max=30)


class Account(aegis.StateMachine):
    balance: int = 0

    @aegis.command
    def deposit(self, amount: int = 1) -> int:
        self.balance += amount
        if self.balance < 0:
            raise ValueError("overdrawn")
        return self.balance

    @aegis.query
    def total(self) -> int:
        return self.balance


class Notes(aegis.StateMachine):
    pages: dict[str, str] = {}  # noqa: RUF012

    @aegis.command
    def write(self, title: str, text: str) -> int:
        self.pages[title] = text
        return len(self.pages)

    @aegis.query
    def read(self, title: str) -> str | None:
        return self.pages.get(title)


class Lab:
    """One replica. Without classes, it acts like an offline tool."""

    def __init__(self, *classes: Any, residency: ResidencyLimits = TINY, store: Any = None, pieces: Any = None) -> None:
        self.machine = shard_machine(store=store)
        if classes:
            with_classes(self.machine, classes)
        self.state: Any = self.machine.inner
        self.instances = self.state.instances
        self.instances.residency = residency
        if pieces is not None:
            self.machine.restore(pieces)

    def apply(self, command: Any, now_ms: int = 1) -> Any:
        payload = join_commands([encode_command(b"", 0, 0, command)])
        return self.machine.apply(make_entry(2, 1, 1, Kind.COMMANDS, payload, count=1, stamp=now_ms << 16, format=3))[0]

    def call(self, key: bytes, method: Any, *arguments: Any, now_ms: int = 1) -> Any:
        return self.apply(message(CallInstance, key, method, *arguments), now_ms)

    def query(self, key: bytes, method: Any, *arguments: Any) -> Any:
        return self.machine.query(encode_query(message(QueryInstance, key, method, *arguments)))

    def freeze(self) -> list[bytes]:
        return list(self.machine.freeze())


def message(kind: Any, key: bytes, method: Any, *arguments: Any) -> Any:
    return kind(method.__qualname__.split(".")[-2], key, encode_query(call(method, *arguments)))
