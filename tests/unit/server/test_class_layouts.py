"""A node warns at its start if a change of its class gives stored data another meaning."""

from dataclasses import field, make_dataclass
from enum import Enum
from itertools import count
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import Mock

import pytest

import aegis_replication as aegis
from aegis_replication.config.initial_values import check_initial_values
from aegis_replication.state_machine._user.machine import machine_for
from aegis_replication.storage.directory import DirectoryStorage


def taking(hint: Any) -> Any:
    def add(self: Any, value: hint) -> None: ...

    return type("Shop", (aegis.StateMachine,), {"add": aegis.command(add)})


def holding(hint: Any) -> Any:
    return type("Shop", (taking(int),), {"__annotations__": {"held": dict[str, list[hint | None]]}, "held": {}})


def note(*fields: Any) -> Any:
    return make_dataclass("Note", fields)


def numbered(factory: Any) -> Any:
    return note(("id", int, field(default_factory=factory)))


def point(names: str) -> Any:
    return NamedTuple("Point", [(name, int) for name in names])


@pytest.fixture
def warning(tmp_path, caplog):
    """Return a function that checks a class as a starting node does, and returns what it logs."""
    identity = SimpleNamespace(node="n1", log_incarnation=1)
    storage = Mock(DirectoryStorage, path=tmp_path, pinned_path=tmp_path, identity=identity)

    def check(cls: Any) -> str:
        caplog.clear()
        check_initial_values(storage, machine_for(cls))
        return caplog.text

    return check


def test_inserted_parameter_is_reported_until_it_is_last(warning):
    class Inserted:
        @aegis.command
        def add(self, price: int = 0, value: int = 0) -> None: ...

    class Appended:
        @aegis.command
        def add(self, value: int, price: int = 0) -> None: ...

    inserted, appended = (type("Shop", (each, aegis.StateMachine), {}) for each in (Inserted, Appended))

    assert not warning(taking(int))
    assert "position of Shop.add.value" in warning(inserted)
    assert "position of Shop.add.value" in warning(inserted)
    assert not warning(appended)


@pytest.mark.parametrize("shop", [taking, holding])
@pytest.mark.parametrize(
    ("versions", "reported"),
    [
        ([Enum("Size", "s l"), Enum("Size", "s m l")], "value of Shop."),
        ([point("xy"), point("xzy")], "position of Shop."),
        ([point(names) | note(("y", int)) for names in ("xy", "xzy")], "position of Shop."),
        ([note(), numbered(count().__next__)], "default of Shop."),
        ([note(), numbered(lambda: 1), numbered(lambda: 2)], "default of Shop."),
        ([note(), note(("id", int, 1)), note(("id", int, 2))], "default of Shop."),
    ],
)
def test_change_of_meaning_is_reported_at_each_start(warning, shop, versions, reported):
    assert not any(warning(shop(each)) for each in versions[:-1])

    assert reported in warning(shop(versions[-1]))
    assert reported in warning(shop(versions[-1]))


@pytest.mark.parametrize(
    "versions",
    [
        [Enum("Size", "s l"), Enum("Size", "small l xl")],
        [Enum("Size", {"l": 3}), Enum("Size", {"m": 2, "l": 3})],
        [point("xy"), point("ayz")],
        [point("xy"), point("xy") | note(("x", int), ("y", int))],
        [note(("b", int)), note(("a", int), ("b", int))],
        [note(("id", int, 1)), note(("renamed", int, 2)), note(("renamed", int, 3))],
        [numbered(count().__next__)],
        [note(), numbered(lambda: 1 // 0)],
    ],
)
def test_change_that_shifts_no_data_is_not_reported(warning, versions):
    assert not any(warning(taking(each)) for each in [*versions, versions[-1]])
