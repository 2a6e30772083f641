"""A command fails, and changes nothing, unless what it stores reads back as it was given."""

# ruff: noqa: RUF012

import enum
import math
from collections import Counter, defaultdict, deque
from dataclasses import dataclass, field, replace
from datetime import date, time
from decimal import Decimal
from typing import Annotated
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pytest

import aegis_replication as aegis
from aegis_replication._classes.api import call
from aegis_replication._core.assembly.machines import machine_for
from aegis_replication.state_machine.base import Failure
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run
from tests.unit.classes.test_like_plain_objects import Box, EffectNode

DAY = date(2026, 5, 1)
NINE_IN_PARIS = time(9, tzinfo=ZoneInfo("Europe/Paris"))


class State(enum.Enum):
    DONE = "done"


@dataclass
class User:
    name: str
    tags: list[str] = field(default_factory=list)


@dataclass
class Admin(User):
    rights: str = "all"


@dataclass
class Cart:
    prices: list[int]

    def __post_init__(self):
        self.total = sum(self.prices)


def with_note(user):
    user.note = "lost"
    return user


def store(value):
    return lambda box: setattr(box, "held", value)


@pytest.mark.parametrize(
    ("hint", "value", "why"),
    [
        (dict[str, int] | None, {DAY: 1}, "date would be read back as str"),
        (list[str] | None, [UUID(int=1)], "UUID would be read back as str"),
        (set[str] | None, {Decimal(1)}, "Decimal would be read back as str"),
        (State | None, "done", "str would be read back as State"),
        (list[list[int]] | None, [(1, 2)], "tuple would be read back as list"),
        (User | None, Admin("ada"), "User lacks this field of Admin"),
        (User | None, with_note(User("ada")), "the change of `note` would be lost"),
        (list[time] | None, [NINE_IN_PARIS], "a time would lose its zone"),
    ],
)
def test_value_that_would_change_fails_the_command(hint, value, why):
    box = Box(hint, None)

    assert why in box.change(store(value)).detail[1]
    box.assert_holds(None)


@pytest.mark.parametrize(
    ("hint", "value", "stored"),
    [
        (tuple[int, ...] | None, [1, 2], (1, 2)),
        (set[int] | None, [1, 2], {1, 2}),
        (dict[str, list[int]] | None, defaultdict(list, a=(1,)), {"a": [1]}),
        (float | None, 1, 1.0),
        (list[list[int]] | None, [[0]] * 2, [[0], [0]]),
        (Annotated[str, aegis.Lossy] | None, DAY, "2026-05-01"),
    ],
)
def test_harmless_conversion_is_accepted(hint, value, stored):
    box = Box(hint, None)

    assert box.change(store(value)) == "None"
    box.assert_holds(stored)


def test_set_with_a_nan_can_still_be_changed():
    box = Box(set[float], {math.nan})

    assert box.change(lambda held: held.held.add(1.0)) == "None"
    assert box.look(lambda held: len(held.held)) == "2"


def test_change_of_a_derived_attribute_is_refused_beside_a_new_object():
    def change(box):
        box.held.append(Cart([1]))
        box.held[0].total = 0

    assert "`total` would be lost" in Box(list[Cart], [Cart([1])]).change(change).detail[1]


def test_change_of_a_derived_attribute_is_refused_beside_an_outdated_one():
    def change(box):
        box.held[0].total = 0
        box.held[1].prices.append(5)

    assert "`total` would be lost" in Box(list[Cart], [Cart([1]), Cart([2])]).change(change).detail[1]


@pytest.mark.parametrize("hint", [list[Cart], dict[int, Cart]])
def test_change_of_a_new_objects_derived_attribute_is_refused(hint):
    box = Box(hint, initial := hint())

    def change(box):
        (cart := Cart([5])).total = 0
        box.held = [cart] if hint == list[Cart] else {1: cart}

    assert "`total` would be lost" in box.change(change).detail[1]
    box.assert_holds(initial)


@dataclass
class Queue:
    carts: list[Cart]
    length: int = field(init=False)

    def __post_init__(self):
        self.length = len(self.carts)
        for cart in self.carts[1:]:
            cart.total += 1  # a fee


def test_new_object_may_derive_attributes_of_its_parts_that_become_outdated():
    def change(box):
        box.held = Queue([Cart([1]), Cart([2])])
        box.held.carts.reverse()

    assert Box(Queue | None, None).change(change) == "None"


def test_new_object_does_not_hide_the_change_of_a_parts_derived_attribute():
    def change(box):
        (cart := Cart([5])).total = 0
        box.held = Queue([cart])

    assert "`total` would be lost" in Box(Queue | None, None).change(change).detail[1]


def test_subclasses_of_a_stored_class_keep_their_post_init():
    @dataclass
    class Base:
        def __post_init__(self, **options):
            self.mark = options.get("mark")

    class Marked(Base):
        def __post_init__(self):
            super().__post_init__(mark="mixin")

    stored = dataclass(type("Stored", (Base,), {}))
    Box(list[stored], [])

    assert type("Form", (stored, Marked), {})().mark == "mixin"


def test_new_object_with_an_outdated_attribute_may_equal_a_stored_one():
    def change(box):
        box.held.append(cart := Cart([]))
        cart.prices.append(1)

    assert Box(list[Cart], [Cart([1])]).change(change) == "None"


def test_derived_attribute_may_be_outdated_but_not_changed():
    box = Box(list[Cart], [Cart([1])])

    assert box.change(lambda held: held.held[0].prices.append(5)) == "None"
    assert "`total` would be lost" in box.change(lambda held: setattr(held.held[0], "total", 0)).detail[1]


@pytest.mark.parametrize("hint", [list[Cart], dict[int, Cart]])
@pytest.mark.parametrize("moves", [False, True])
def test_change_of_a_derived_attribute_is_refused_if_its_object_also_changes_or_moves(hint, moves):
    carts = [Cart([1]), Cart([2])]
    box = Box(hint, initial := carts if hint == list[Cart] else dict(enumerate(carts)))

    def change(box):
        box.held[0].total = 2
        if moves:
            box.held[0], box.held[1] = box.held[1], box.held[0]
        else:
            box.held[0].prices.append(5)

    assert "`total` would be lost" in box.change(change).detail[1]
    box.assert_holds(initial)


def test_change_of_an_arguments_derived_attribute_is_refused():
    class Carts(aegis.StateMachine):
        carts: list[Cart] = []

        @aegis.command
        def add(self, cart: Cart, is_free: bool) -> int:
            cart.prices.append(5)
            cart.total *= not is_free
            self.carts.append(cart)
            return len(self.carts)

    node = EffectNode(Carts)

    assert "`total` would be lost" in node(Carts.add, Cart([1]), True).detail[1]
    assert node(Carts.add, Cart([1]), False) == 1


@dataclass
class Team:
    users: list[User]
    weights: list[float]

    def __post_init__(self):
        self.by_name = {user.name: user for user in self.users}
        self.weight = math.fsum(self.weights)


def test_derived_index_may_be_outdated_while_its_objects_change_but_not_lose_an_item():
    def outdate(box):
        box.held.users.append(User("bob"))
        box.held.by_name["ada"].tags.append("admin")

    def hide(box):
        box.held.users.append(User("eve"))
        del box.held.by_name["ada"]

    box = Box(Team, Team([User("ada")], []))

    assert box.change(outdate) == "None"
    assert "`by_name` would be lost" in box.change(hide).detail[1]


@dataclass
class Poll:
    __slots__ = ("__dict__", "size", "votes")
    votes: list[str]

    def __post_init__(self):
        self.size, self.counts, self.latest = len(self.votes), Counter(self.votes), deque(self.votes, 2)
        self.places = defaultdict(list)
        for place, vote in enumerate(self.votes):
            self.places[vote].append(place)


HIDDEN_CHANGES = {
    "size": lambda poll: setattr(poll, "size", 9),
    "counts": lambda poll: poll.counts.update(["eve"]),
    "latest": lambda poll: poll.latest.clear(),
    "places": lambda poll: poll.places["ada"].append(9),
}


@pytest.mark.parametrize("name", HIDDEN_CHANGES)
def test_change_of_a_derived_slot_or_collection_is_refused_if_its_object_also_changes(name):
    def change(box):
        box.held.votes.append("bob")
        HIDDEN_CHANGES[name](box.held)

    assert f"`{name}` would be lost" in Box(Poll, Poll(["ada"])).change(change).detail[1]


def test_lookup_in_a_derived_defaultdict_is_no_change():
    box = Box(Poll, Poll(["ada"]))

    assert box.change(lambda box: box.held.places["eve"]) == "[]"
    assert box.change(lambda box: box.held.places["eve"] or box.held.votes.append("bob")) == "None"


@dataclass
class Tally:
    votes: list[str]

    def __post_init__(self):
        self.by_town = defaultdict(lambda: defaultdict(Decimal))
        for vote in self.votes:
            self.by_town["Rome"][vote] += 1


@pytest.mark.long
@pytest.mark.parametrize("town", ["Rome", "Oslo"])
def test_only_a_lookup_is_no_change_in_a_derived_defaultdict_with_its_own_factory(town):
    def change(box):
        box.held.votes.append("bob")
        box.held.by_town[town]["eve"] += 1

    box = Box(Tally, Tally(["ada"]))

    assert box.change(lambda box: bool(box.held.by_town[town]["eve"])) == "False"
    assert box.change(lambda box: box.held.by_town[town]["eve"] or box.held.votes.append("bob")) == "None"
    assert "`by_town` would be lost" in box.change(change).detail[1]


def test_running_total_may_differ_from_the_derived_one_by_rounding():
    def change(box):
        for weight in 0.1, 0.2, 0.3:
            box.held.weights.append(weight)
            box.held.weight += weight

    assert Box(Team, Team([], [])).change(change) == "None"


def test_initial_value_is_converted():
    Box(dict[str, Decimal], {DAY: "0.10"}).assert_holds({"2026-05-01": Decimal("0.10")})


def test_failed_command_keeps_the_order_of_a_dict():
    box = Box(dict[str, int], dict.fromkeys("abc", 0))

    assert type(box.change(lambda held: (held.held.pop("a"), 1 / 0))) is Failure

    assert box.look(lambda held: [*held.held]) == box.change(lambda held: [*held.held]) == "['a', 'b', 'c']"
    box.node = box.node.restarted()
    assert box.look(lambda held: [*held.held]) == "['a', 'b', 'c']"


class Users(aegis.StateMachine):
    by_id: dict[int, User] = {}
    by_name: dict[str, User] = {}
    history: list[User] = []

    @aegis.command
    def add(self, user: User, is_indexed: bool = False) -> int:
        self.by_id[1] = self.by_id[2] = user
        self.history.append(user)
        if is_indexed:
            self.by_name[user.name] = user
        return len(self.history)

    @aegis.command
    def remind(self, at: time | None) -> time:
        return NINE_IN_PARIS


def test_only_an_object_in_two_dict_attributes_fails_the_command():
    node = EffectNode(Users)

    assert "one User is in both Users.by_id and Users.by_name" in node(Users.add, User("ada"), True).detail[1]
    assert node(Users.add, User("ada")) == 1


def test_argument_or_result_that_would_lose_something_is_refused():
    with pytest.raises(aegis.InvalidCommand, match=r"would lose the field `user\.rights`"):
        call(Users.add, Admin("ada"))
    with pytest.raises(aegis.InvalidCommand, match="parameter at: a time would lose its zone"):
        call(Users.remind, NINE_IN_PARIS)

    assert "the result of remind: a time would lose its zone" in EffectNode(Users)(Users.remind, None).detail[1]


def test_class_with_keys_that_can_change_is_refused():
    @dataclass(unsafe_hash=True)
    class Key:
        id: int

    with pytest.raises(aegis.InvalidArgument, match="has a dict whose keys can change"):
        Box(dict[Key, int], {})


def test_constraint_of_pydantic_is_refused_and_one_of_msgspec_is_checked():
    pydantic = pytest.importorskip("pydantic")
    line = dataclass(type("Line", (), {"__annotations__": {"count": int}, "count": pydantic.Field(1, gt=0)}))

    for hint in pydantic.PositiveInt, Annotated[int, pydantic.Field(gt=0)], line:
        with pytest.raises(aegis.InvalidArgument, match="has a constraint of pydantic"):
            machine_for(type("Shop", (Users,), {"__annotations__": {"held": list[hint]}, "held": []}))
    assert type(Box(Annotated[int, msgspec.Meta(gt=0)], 1).change(store(0))) is Failure


@dataclass(frozen=True)
class Old:
    name: str


@dataclass(frozen=True)
class New:
    name: str
    credit: int = 0


def version(kind):
    class Accounts(aegis.StateMachine):
        users: dict[str, kind] = {}
        ranks: dict[kind, int] = {}
        recent: list[kind] = []

        @aegis.command
        def put(self, user: kind) -> None:
            self.users[user.name], self.recent = user, [*self.recent, user][-2:]

        @aegis.command
        def rename(self, id: str) -> None:
            self.users[id] = replace(self.users[id], name="renamed")

        @aegis.command
        def rank(self, id: str) -> None:
            self.ranks[self.users.pop(id)] = 1

        @aegis.query
        def get(self, id: str) -> kind:
            return self.users[id]

    return Accounts


def test_older_class_erases_no_newer_field_and_can_still_replace_an_object_unread(tmp_path):
    async def main():
        async with aegis.open(tmp_path, machines=[new := version(New)]) as db:
            for name in "ada", "bob":
                await db.machine(new).put(New(name, 500))
        async with aegis.open(tmp_path, machines=[old := version(Old)]) as db:
            for command in db.machine(old).rename, db.machine(old).rank:
                with pytest.raises(aegis.CommandFailed, match="stored fields which this class lacks"):
                    await command("ada")
            await db.machine(old).put(Old("bob"))
        async with aegis.open(tmp_path, machines=[new]) as db:
            assert [await db.machine(new).get(name) for name in ("ada", "bob")] == [New("ada", 500), New("bob")]

    run(main())
