"""Tests that clocks and CRDTs keep their encoding, and reject that of a newer release."""

import json
from pathlib import Path
from typing import Any

import msgspec
import pytest

from aegis_replication.crdt import KINDS, Delta
from aegis_replication.errors import IncompatibleVersion, UndecodableBytes
from aegis_replication.vector_clock.codec import FORMAT_VERSION
from tests.golden.make_values import MADE
from tests.support import variants

HERE = Path(__file__).parent
GOLDEN: dict[str, str] = json.loads((HERE / f"values-{FORMAT_VERSION}.json").read_text())


def test_every_crdt_type_has_golden_bytes() -> None:
    types = {type(make()).__name__ for make in MADE.values()}

    assert {kind.__name__ for kind in KINDS.values()} <= types
    assert GOLDEN.keys() == MADE.keys()


@variants.quick("ORMap")
@pytest.mark.parametrize("name", MADE)
def test_encoding_and_decoding_match_golden_bytes(name: str) -> None:
    made, golden = MADE[name](), bytes.fromhex(GOLDEN[name])

    read = type(made).from_bytes(golden)

    assert made.to_bytes() == golden, "another format needs another version"
    assert read == made
    assert read.to_bytes() == golden
    assert read.to_json() == made.to_json()
    if type(made).__name__ in KINDS:
        assert Delta.from_bytes(golden) == made.delta()


@variants.quick("ORMap")
@pytest.mark.parametrize("name", MADE)
def test_from_bytes_rejects_newer_version(name: str) -> None:
    _, kind, body = msgspec.msgpack.decode(bytes.fromhex(GOLDEN[name]))
    newer = msgspec.msgpack.encode([FORMAT_VERSION + 1, kind, {"laid out": "as nobody knows", "was": body}])

    with pytest.raises(
        IncompatibleVersion, match=f"version {FORMAT_VERSION + 1}, but this release reads versions up to"
    ):
        type(MADE[name]()).from_bytes(newer)


@variants.quick("ORMap")
@pytest.mark.parametrize("name", MADE)
def test_from_bytes_rejects_another_type(name: str) -> None:
    other: Any = MADE["VectorClock" if name != "VectorClock" else "GCounter"]()

    with pytest.raises(UndecodableBytes, match=f"are a {type(other).__name__}"):
        type(MADE[name]()).from_bytes(other.to_bytes())
