"""Tests of which address a client asks for a tunnel."""

from types import SimpleNamespace

import pytest

from aegis_replication._client.rpc.address_book import DIRECT_ONLY_SECONDS, ENDPOINTS_MAX, AddressBook
from aegis_replication._core.protocol.status import StatusReport


@pytest.mark.parametrize(("given", "relay"), [("a:1", ("a:1", "n0")), ("other:1", None)])
def test_forgotten_address_stays_a_relay_only_if_it_was_given(given, relay):
    book = AddressBook([given])
    book.add({"a": "a:1"})
    book.on_connected("a:1", SimpleNamespace(node="a", client_address="a:1"))

    book.add({f"n{number}": f"n{number}:1" for number in range(ENDPOINTS_MAX)})
    book.on_dialing("n0:1", 0)

    assert book.relay_for("n0:1", DIRECT_ONLY_SECONDS) == relay


@pytest.mark.parametrize("is_connected", [False, True])
def test_own_address_in_a_status_is_learned_only_once_it_has_worked(is_connected):
    book = AddressBook(["follower:1"])

    book.note_status(StatusReport(node="n4", client_address="leader:1"), 1, ["leader:1"] if is_connected else [])

    assert ("leader:1" in book.endpoints) == is_connected
