"""Versions of a replicated class, which differ in formulas, attributes, fields, parameters and enum members."""

import enum
import json
from dataclasses import make_dataclass
from random import Random
from typing import Any, NamedTuple
from uuid import uuid4

import aegis_replication as aegis

SIGNATURES = [
    "call: str, amount: int, kind: str, padding: int",
    "amount: int, padding: int, kind: str, call: str",
    "call: str, tip: int = 0, amount: int = 0, kind: str = '', padding: int = 0",
]
REJECTED_AMOUNT = 13


class Receipt(NamedTuple):
    """The result of a command, which the command also stores."""

    call: str
    token: str  # random
    index: int
    version: int
    amount: int
    tip: int
    before: int  # the balance
    after: int


class Version(NamedTuple):
    number: int
    signature: str
    factor: int
    initial_balance: int
    has_bonus: bool  # an attribute
    has_note: bool  # a field
    has_gold: bool  # an enum member
    is_broken: bool  # whether its command always raises

    @classmethod
    def draw(cls, number: int, random: Random) -> "Version":
        """Return a random version. Version 0 has every addition, so it can read all that the others store."""
        additions = [number == 0 or random.random() < chance for chance in (0.5, 0.5, 0.7)]
        is_broken = number > 0 and random.random() < 0.15
        return cls(number, random.choice(SIGNATURES), random.randint(1, 3), 100 * number, *additions, is_broken)

    @property
    def has_tip(self) -> bool:
        return "tip" in self.signature

    def make_class(self) -> Any:
        """Return the class `Ledger` of this version."""
        version = self
        kind_type = enum.Enum("Kind", {name: name for name in ["plain", *["gold"] * self.has_gold]})
        fields = [
            ("receipt", Receipt),
            ("kind", kind_type),
            ("successors", int, 0),
            *[("note", str, "")] * self.has_note,
        ]
        entry_type = make_dataclass("Entry", fields)

        def record(self: Any, call: str, amount: int, kind: str, padding: int, tip: int = 0) -> Receipt:
            before, self.balance = self.balance, self.balance + version.factor * amount + tip
            receipt = Receipt(call, uuid4().hex, self.index, version.number, amount, tip, before, self.balance)
            if self.order:
                self.entries[self.order[-1]].successors += 1  # rewrites a value that another version has stored
            self.order.append(call)
            self.entries[call] = entry_type(receipt, kind_type(kind), 0, *[call] * version.has_note)
            if padding:
                self.padding = receipt.token * padding
            if version.has_bonus:
                self.bonus += 1
            if version.is_broken or amount == REJECTED_AMOUNT:
                raise ValueError(self.index)
            return receipt

        written = {"run": record, "Receipt": Receipt}
        exec(f"def record(self, {self.signature}) -> Receipt: return run(**locals())", written)

        class Ledger(aegis.StateMachine):
            balance: int = version.initial_balance
            if version.has_bonus:
                bonus: int = 0
            entries: dict[str, entry_type]
            order: list[str]
            padding: str = ""

            def __init__(self) -> None:
                self.entries, self.order = {}, []

            record = aegis.command(written["record"])

            @aegis.query
            def count(self) -> int:
                return len(self.order)

            @aegis.query
            def dump(self) -> str:
                entries = [vars(each) | {"kind": each.kind.value} for each in self.entries.values()]
                others = {name: getattr(self, name) for name in ("balance", "bonus", "order", "padding")}
                return json.dumps({"entries": entries, **others})

        return Ledger
