"""With `clock=`, the later of two concurrent writes wins."""

from types import SimpleNamespace

import pytest

from aegis_replication.crdt import LWWMap, LWWRegister, ORMap
from aegis_replication.errors import InvalidArgument

NOW = 1_800_000_000.25


@pytest.mark.parametrize(
    ("kind", "write"),
    [
        (LWWRegister, lambda register, value: register.set(value)),
        (LWWMap, lambda lww, value: lww.set("k", value)),
        (LWWMap, lambda lww, value: lww.update({"k": value})),
        (ORMap, lambda outer, value: outer.at("m", ORMap).at("k", LWWRegister).set(value)),
    ],
)
def test_the_later_write_wins(kind, write):
    early, late = kind("a", clock=lambda: NOW), kind("b", clock=lambda: NOW + 1)
    write(early, "old")
    write(late, "new")

    early.merge(late)

    assert early.value() == late.value()


def test_a_later_removal_wins():
    early, late = LWWMap("a", clock=lambda: NOW), LWWMap("b", clock=lambda: NOW + 1)
    late.merge(early.set("k", 1))
    early.set("k", 2)

    early.merge(late.remove("k"))

    assert early.value() == {}


def test_copies_keep_the_clock_and_bytes_do_not():
    original = LWWRegister("a", clock=lambda: NOW)
    encoded = original.to_bytes()
    copies = [original.copy("b"), *(LWWRegister.from_bytes(encoded, clock=clock) for clock in (lambda: 2, None))]

    for copy in copies:
        copy.set("v")

    assert [copy.timestamp for copy in copies] == [1_800_000_000_250, 2_000, 0]


@pytest.mark.parametrize("load", [lambda: LWWMap("b"), lambda: LWWMap.from_bytes(LWWMap().to_bytes(), "b")])
def test_later_write_wins_by_default(load, monkeypatch):
    times = iter([NOW, NOW + 1])
    monkeypatch.setattr("aegis_replication.crdt.timestamped.time", SimpleNamespace(time=times.__next__))
    here, there = LWWMap("a"), load()

    here.set("address", "Zurich")
    here.merge(there.set("address", "Aachen"))

    assert here["address"] == "Aachen"


def test_an_explicit_timestamp_overrides_the_clock():
    register = LWWRegister(clock=lambda: NOW)

    register.set("v", 0)

    assert register.timestamp == 0


@pytest.mark.parametrize("clock", [NOW, lambda: NOW * 1000, lambda: -1, lambda: "now", lambda: float("nan")])
def test_invalid_clock_raises_invalid_argument(clock):
    with pytest.raises(InvalidArgument, match=r"time\.time"):
        LWWRegister(clock=clock).set("v")
