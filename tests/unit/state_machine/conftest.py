"""Fixtures for the state machine tests: a node with a replicated Store."""

import pytest

from tests.support.stores import Node, Store


@pytest.fixture
def node() -> Node:
    node = Node()
    for sku in ("a", "b", "c"):
        node(Store.add, sku, 10)
    node(Store.order, "a", 3)
    node(Store.order, "b", 1)
    node(Store.configure, {"a": {"b": 1}})
    return node
