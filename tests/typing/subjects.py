"""The classes that uses.py and misuses.py store and replicate."""

from dataclasses import dataclass

import aegis_replication as aegis
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.storage_engine import Command, Query, ShardKey


@dataclass
class Order:
    item: str


class Inventory(aegis.StateMachine):
    stock: dict[str, int]

    def __init__(self) -> None:
        self.stock = {}

    @aegis.command
    def receive(self, sku: str, count: int = 1) -> int:
        self.stock[sku] = self.available(sku) + count
        return self.stock[sku]

    @aegis.query
    def available(self, sku: str) -> int:
        return self.stock.get(sku, 0)


class Warehouse(Inventory):
    @aegis.command
    def receive(self, sku: str, count: int = 1) -> int:
        return super().receive(sku, count) if count else Inventory.receive(self, sku)

    @aegis.command
    def close(self) -> None:
        self.stock.clear()


class TextCodec:
    def encode(self, value: str) -> bytes:
        return value.encode()

    def decode(self, data: bytes) -> str:
        return data.decode()


class Place(Command[int], tag=1):
    order: Order


class Cancel(Command[int], frozen=True, tag=2):
    number: ShardKey[int]


class Find(Query[Order | None], frozen=True, tag=3):
    number: int


class Votes(SQLiteEngine):
    @aegis.command(adds_data=True)
    def vote(self, name: ShardKey[str], by: int = 1) -> int:
        return self.count(name) + by

    @aegis.command
    def clear(self) -> None: ...

    @aegis.query
    def count(self, name: ShardKey[str]) -> int:
        return len(name)

    periodic_commands = {clear.request(): 60}  # noqa: RUF012
