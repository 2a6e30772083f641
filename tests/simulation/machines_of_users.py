"""Sample user state machines: a deterministic one, and several whose replicas diverge."""

import os
import random
from datetime import datetime
from random import Random
from typing import Any

import aegis_replication as aegis
from aegis_replication.state_machine._user.api import call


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
    """Uses random numbers that differ between nodes."""

    @aegis.command
    def roll(self) -> int:
        return random.SystemRandom().randint(1, 1_000_000)


class SetOrder(Shop):
    """Takes the first element of a set, which depends on the hash seed."""

    @aegis.command
    def pick(self) -> str:
        return next(iter({"north", "east", "south", "west", "up", "down"}))


class SilentSetOrder(Shop):
    """Stores the iteration order of a set, but returns nothing that depends on it."""

    order: list[str] = []  # noqa: RUF012

    @aegis.command
    def shuffle(self) -> None:
        self.order = list({"north", "east", "south", "west", "up", "down"})


class LocalDate(Shop):
    """Converts the log's time to a date in each host's local time zone."""

    @aegis.command
    def sign(self) -> str:
        return datetime.fromtimestamp(self.clock_ms / 1000).date().isoformat()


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
