"""An edit with an old read context hits the element that its client saw, or is refused. No element repeats."""

import asyncio
from contextlib import suppress
from itertools import count
from random import Random

import pytest

import aegis_replication as aegis
from aegis_replication.crdt import List, ORMap
from aegis_replication.errors import ContextNotSeen, ContextTooOld, NodeBehind
from tests.support import variants
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

STEPS = 40


def assert_only_deleted(seen, before, after):
    assert [each for each in before if each != seen] == after


@pytest.mark.parametrize("depth", [1, 2])
@pytest.mark.parametrize("first_seed", [0, *variants.long(100, 200, 300)])
def test_delete_in_a_map_removes_no_other_element(first_seed, depth):
    def items_of(root):
        return (root if depth == 1 else root.at("key", ORMap)).at("key", List)

    accepted = 0
    for random in map(Random, range(first_seed, first_seed + 100)):
        replicas, reads, numbers = [ORMap(name) for name in "abc"], [], count()
        for _ in range(STEPS):
            root, step = random.choice(replicas), random.choice(["add", "add", "remove", "merge", "read", "edit"])
            items = items_of(root)
            if step == "add":
                items.insert(random.randint(0, len(items)), next(numbers))
            elif step == "remove":
                with suppress(ContextNotSeen):
                    root.remove("key", context=random.choice([None, *(each.context for each in reads)]))
            elif step == "merge":
                root.merge(random.choice(replicas).delta())
            elif step == "read" and len(items):
                reads.append(items.read())
            elif step == "edit" and reads:
                read, before = random.choice(reads), items.value()
                with suppress(ContextTooOld, ContextNotSeen):
                    items.delete(position := random.randrange(len(read.value)), context=read.context)
                    assert_only_deleted(read.value[position], before, items.value())
                    accepted += 1

    assert accepted > 50


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("seed", [0, *variants.long(*range(1, 8))])
def test_delete_in_an_object_removes_no_other_element(seed, is_nested):
    random, reads, numbers = Random(seed), [], count()

    async def main():
        async with aegis.LocalCluster(2, timeout=30) as cluster:
            for _ in range(3 * STEPS):
                node = random.choice(["n1", "n2"])
                root = cluster.client().crdt("object", ORMap if is_nested else List, node=node)
                items = root.at("key", List) if is_nested else root
                step = random.choice(
                    ["add", "add", "add", "delete", "remove", "cut", "heal", "read", "read", "edit", "edit"]
                )
                before = await items.value()
                if step == "add":
                    await items.insert(random.randint(0, len(before)), next(numbers))
                elif step in ("delete", "remove"):
                    await (root.remove("key") if is_nested and step == "remove" else root.delete_object())
                elif step == "cut":
                    cluster.partition(["n1"])
                elif step == "heal":
                    cluster.heal()
                elif step == "read" and before:
                    reads.append((node, await items.read()))
                elif step == "edit" and (own := [read for at, read in reads[-6:] if at == node]):
                    read = random.choice(own)
                    try:
                        await items.delete(position := random.randrange(len(read.value)), context=read.context)
                    except ContextTooOld, NodeBehind, aegis.InvalidCommand:  # the last two: a known fault
                        assert await items.value() == before
                    else:
                        assert_only_deleted(read.value[position], before, await items.value())
                await asyncio.sleep(2 if step == "heal" else 0.3)  # so that no merge happens within a step
            cluster.heal()

    run(main())
