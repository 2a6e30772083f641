"""Fixtures for the tests of classes: replicas whose log holds effects, and ones whose log holds calls."""

import pytest

from tests.support.instance_lab import EffectLab, EffectNode, Lab
from tests.support.stores import Node, Store


@pytest.fixture(params=[EffectNode, Node], ids=["effects", "logged calls"])
def new_node(request: pytest.FixtureRequest) -> type[Node]:
    return request.param


@pytest.fixture(params=[EffectLab, Lab], ids=["effects", "logged calls"])
def new_lab(request: pytest.FixtureRequest) -> type[Lab]:
    return request.param


@pytest.fixture
def node(new_node: type[Node]) -> Node:
    node = new_node()
    for sku in ("a", "b", "c"):
        node(Store.add, sku, 10)
    node(Store.order, "a", 3)
    node(Store.order, "b", 1)
    node(Store.configure, {"a": {"b": 1}})
    return node
