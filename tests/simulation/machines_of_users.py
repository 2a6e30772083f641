"""Sample user state machines for the simulator."""

import os
import random
from random import Random
from typing import Any

import aegis_replication as aegis
from aegis_replication._classes.api import call


class Shop(aegis.StateMachine):
    """A deterministic machine."""

    stock: dict[str, int]

    def __init__(self) -> None:
        self.stock = {}

    @aegis.command
    def receive(self, sku: str, count: int) -> int:
        self.stock[sku] = self.stock.get(sku, 0) + count
        return self.stock[sku]

    @aegis.command
    def reserve(self, sku: str, count: int) -> int:
        if self.stock.get(sku, 0) < count:
            raise ValueError(f"not {count} of {sku}")
        self.stock[sku] -= count
        return self.stock[sku]

    @aegis.query
    def available(self, sku: str) -> int:
        return self.stock.get(sku, 0)


class Dice(Shop):
    """Stores and returns values that differ each time."""

    rolls: dict[int, int] = {}  # noqa: RUF012

    @aegis.command
    def roll(self) -> int:
        self.rolls[self.index % 8] = random.SystemRandom().randint(1, 1_000_000)
        return sum(self.rolls.values())


class Oracle(Shop):
    """Answers a query with something other than its state."""

    @aegis.query
    def guess(self) -> int:
        return random.SystemRandom().getrandbits(62)


class Vanishing(Shop):
    """Kills its process, as the out-of-memory killer would."""

    @aegis.command
    def vanish(self) -> None:
        os._exit(9)


class OneRequest(Shop):
    """Defines its own workload."""

    @staticmethod
    def simulated_request(random: Random) -> Any:
        return call(Shop.receive, "teapot", random.randint(1, 3))


class Unbearable(Shop):
    """Defines an invalid workload."""

    @staticmethod
    def simulated_request(random: Random) -> Any:
        return "receive"


not_a_machine = 3
