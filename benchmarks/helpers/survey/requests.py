"""The forms of an engine's requests, each beside the plainest form that does the same."""

from functools import partial
from random import Random

import aegis_replication as aegis
from helpers.survey import inputs
from helpers.survey.clusters import Cluster, cluster_of
from helpers.survey.rows import Pair, Subject, WrongResult, require_equal
from helpers.survey.shop import Add, Shop
from helpers.survey.typed_shop import ItemData, ItemModel, TypedShop

CALLERS = {"sizes": (1, 64), "unit": "callers"}
MODELS = {"beside": "dataclasses", "sizes": (1, 2000), "unit": "models"}

subject = Subject("requests", partial(cluster_of, TypedShop))


@subject.row("A command as a method", beside="a request class", **CALLERS)
def method(cluster: Cluster, callers: int, random: Random) -> Pair:
    first, second, shop = inputs.word(random), inputs.word(random), cluster.db.machine(Shop)
    yield (
        cluster.concurrently(callers, lambda db: db.machine(Shop).add(first)),
        cluster.concurrently(callers, lambda db: db.call(Add(second))),
    )
    require_equal(shop.count(first), shop.count(second))


@subject.row("A blocking command", beside="asyncio")
def blocking_command(cluster: Cluster, _: int, random: Random) -> Pair:
    first, second, shop = inputs.word(random), inputs.word(random), cluster.db.machine(Shop)
    yield (
        cluster.in_a_row(lambda: shop.add(first)),
        cluster.concurrently(1, lambda db: db.machine(Shop).add(second)),
    )
    require_equal(shop.count(first), shop.count(second))


@subject.row("A blocking query", beside="asyncio")
def blocking_query(cluster: Cluster, _: int, random: Random) -> Pair:
    name, shop = inputs.word(random), cluster.db.machine(Shop)
    shop.add(name)
    yield (
        cluster.in_a_row(lambda: require_equal(shop.count(name), 1)),
        cluster.concurrently(1, lambda db: db.machine(Shop).count(name)),
    )


@subject.row("A command that violates a constraint", beside="one that doesn't", **CALLERS)
def refusal(cluster: Cluster, callers: int, random: Random) -> Pair:
    first, second = inputs.word(random), inputs.word(random)

    async def violate(db: aegis.Client) -> None:
        try:
            await db.machine(Shop).add_twice(first)
        except aegis.CommandFailed:
            return
        raise WrongResult("the command wasn't refused")

    yield cluster.concurrently(callers, violate), cluster.concurrently(callers, lambda db: db.machine(Shop).add(second))
    require_equal(cluster.db.machine(Shop).count(first), 0)


@subject.row("Pydantic models as an argument", **MODELS)
def pydantic_argument(cluster: Cluster, size: int, random: Random) -> Pair:
    first, second, shop = inputs.word(random), inputs.word(random), cluster.db.machine(TypedShop)
    data = [ItemData(*item) for item in inputs.items(random, size)]
    models = [ItemModel(**vars(item)) for item in data]
    yield (
        cluster.serves(lambda: shop.insert_models(first, models)),
        cluster.serves(lambda: shop.insert_data(second, data)),
    )
    require_equal(shop.select_all(first), shop.select_all(second))


@subject.row("Pydantic models as a result", **MODELS)
def pydantic_result(cluster: Cluster, size: int, random: Random) -> Pair:
    name, shop = inputs.word(random), cluster.db.machine(TypedShop)
    shop.insert(name, inputs.items(random, size))
    yield (
        cluster.serves(lambda: [*map(vars, shop.select_models(name))]),
        cluster.serves(lambda: [*map(vars, shop.select_data(name))]),
    )
