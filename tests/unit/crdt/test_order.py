"""Tests that the order which a sequence maintains equals the traversal of its Fugue tree."""

from collections import defaultdict
from itertools import islice, permutations, product
from random import Random

import pytest

from aegis_replication.crdt import CausalContext, Delta, List, ORMap, Text, _rope, fugue
from aegis_replication.crdt.fugue import LEFT, RIGHT, ROOT, Erase, Run
from aegis_replication.errors import ContextTooOld


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(_rope, "_ITEMS_PER_BLOCK_MAX", 3)


def traversed(text, seen):
    """Return a text as of `seen` by the definition, with one tree node for each character."""
    nodes, erased, children = {}, set(), defaultdict(list)
    for (actor, number), entry in text._store.items():
        if type(entry) is Erase and (actor, number) in seen:
            erased.update(CausalContext.of_runs(entry.targets).dots())
        elif (actor, number) in seen:
            for at, character in enumerate(entry.content, number):
                nodes[actor, at] = character, ((entry.parent, entry.side) if at == number else ((actor, at - 1), RIGHT))
    for dot, (_, place) in sorted(nodes.items()):
        children[(ROOT, RIGHT) if place[0] in seen and place[0] not in nodes else place].append(dot)

    def subtree(dot):
        own = "" if dot == ROOT or dot in erased else nodes[dot][0]
        return "".join([*map(subtree, children[dot, LEFT]), own, *map(subtree, children[dot, RIGHT])])

    return subtree(ROOT)


def text_in(document):
    return document.at("inner", ORMap).at("text", Text)


def run_history(seed):
    """Edit three replicas with lost and late deltas, resets and read contexts. Check each step; return the deltas."""
    random, deltas = Random(seed), []
    documents = [(ORMap(actor), []) for actor in "abc"]
    for step in range(70):
        document, contexts = random.choice(documents)
        text = text_in(document)
        for delta in random.sample(deltas[-12:], min(len(deltas), 5)):
            document.merge(delta)
        contexts.append(document.context())
        assert text.value() == traversed(text, contexts[-1]), (seed, step)

        read = random.choice(contexts[-3:])
        shown, new = traversed(text, read), chr(200 + step) + "ab"[: random.randrange(3)]
        at = random.choice((0, len(shown), random.randint(0, len(shown))))
        if random.random() < 0.03:
            deltas.append(document.remove("inner"))
            continue
        try:
            if at + 2 <= len(shown) and random.random() < 0.4:
                delta, expected = text.delete(at, 2, context=read), shown[:at] + shown[at + 2 :]
            else:
                delta, expected = text.insert(at, new, context=read), shown[:at] + new + shown[at:]
        except ContextTooOld:
            assert read != contexts[-1]
            continue
        deltas.append(delta)
        assert traversed(text, read.copy().merge(delta.context)) == expected, (seed, step)
    return deltas


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
def test_text_equals_traversal_of_its_tree_however_old_its_read_contexts_are(seed, monkeypatch):
    rewound = run_history(seed)

    monkeypatch.setattr(fugue, "_REWOUND_DOTS_MAX", -1)

    assert run_history(seed) == rewound


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
def test_order_is_the_same_however_many_edits_arrive_between_two_reads(seed, monkeypatch):
    monkeypatch.setattr(fugue, "_SPANS_INSERTED_MIN", 11)
    random, deltas, reader = Random(seed), run_history(seed), ORMap()
    random.shuffle(deltas)

    for delta in deltas:
        reader.merge(delta)
        if random.random() < 0.1 or delta is deltas[-1]:
            expected = traversed(text_in(reader), reader.context())
            assert text_in(reader).value() == text_in(reader.copy()).value() == expected, seed


def test_insert_appears_once_its_missing_parent_is_known_to_be_removed():
    writer, remover, reader = ORMap("a"), ORMap("b"), ORMap("c")
    remover.merge(text_in(writer).append("old"))
    reader.merge(text_in(writer).append("new"))
    assert text_in(reader).value() == ""

    reader.merge(remover.remove("inner"))

    assert text_in(reader).value() == "new"


def test_subscriber_of_map_reads_merged_text():
    here, there, seen = ORMap("a"), ORMap("b"), []
    there.merge(text_in(here).append("a"))
    here.subscribe(lambda _: seen.append(text_in(here).value()))

    here.merge(text_in(there).append("b"))

    assert seen == ["ab"]


def test_abandoned_prepare_loses_no_edit():
    here, there = Text("a"), Text("b")
    there.merge(here.append(">"))
    for character in "abcdef":
        here.merge(there.append(character))

    assert len([*islice(here.prepare(), 3)]) == 3

    assert here.value() == ">abcdef"


def test_longer_run_replaces_its_prefix():
    text = Text()
    for content in ("ab", "abcd"):
        text.merge(Delta(Text, {("a", 1): Run(ROOT, RIGHT, content)}))

        assert text.value() == content


def test_text_with_overlapping_and_circular_runs_stays_editable():
    text = Text("z")
    runs = {("a", 1): Run(ROOT, RIGHT, "abc"), ("a", 3): Run(("b", 1), LEFT, "xy"), ("b", 1): Run(("b", 1), LEFT, "o")}
    text.merge(Delta(Text, runs))

    text.append("!")

    assert text.value() == "abc!"


def test_list_is_indexed_and_sliced_like_a_list():
    items, expected = List("a"), [0, 1, 7, 8, 2, 4, 5]
    items.append(*range(6))
    items.delete(3)
    items.insert(2, 7, 8)
    bounds = (None, -9, -2, 0, 1, 3, 9)

    for index in (*range(-7, 7), *(slice(*each) for each in product(bounds, bounds, (None, 2, -1)))):
        assert items[index] == expected[index]
    with pytest.raises(IndexError, match="list index"):
        items[7]


def test_read_context_that_ends_inside_an_insert_shows_only_its_beginning():
    text = Text("a")
    text.append("abcd")
    text.append("e")

    delta = text.insert(2, "x", context=CausalContext({"a": 2}))

    assert [*delta.store.values()] == [Run(("a", 2), RIGHT, "x")]


def test_orphan_returns_to_its_parent_if_that_arrives_after_all():
    text = Text()
    text.merge(Delta(Text, {("b", 1): Run(("a", 2), LEFT, "x")}, CausalContext.of([("a", 2), ("b", 1)])))
    assert text.value() == "x"

    text.merge(Text("a").append("12"))

    assert text.value() == "1x2"


def test_list_refuses_an_index_of_another_type_like_a_list():
    with pytest.raises(TypeError, match="list indices must be integers or slices, not str"):
        List()["0"]


def test_insert_at_a_position_that_a_peer_has_deleted_is_kept():
    text = Text("a")
    text.append("abcd")
    read = text.context()
    text.merge(text.copy("b").delete(1, 2))

    text.insert(2, "x", context=read)

    assert text.value() == "axd"


def test_delete_finds_an_insert_among_leading_tombstones():
    text = Text("a")
    text.append("abcd")
    text.delete(0, 2)
    text.insert(0, "xy")

    text.delete(0)

    assert text.value() == text.copy().value() == "ycd"


@pytest.mark.parametrize("actor", "az")
def test_indexes_count_merged_inserts_whatever_the_order_of_the_actors(actor):
    here, there = Text(actor), Text("m")
    here.merge(there.append("cd"))

    there.merge(here.insert(0, "b"))
    here.merge(there.insert(0, "a"))
    there.merge(here.insert(3, "_"))

    assert here.value() == there.value() == "abc_d"


def values_in_all_orders(deltas):
    """Return the final values of texts that merge `deltas` in each order, and are read after each merge."""
    values = set()
    for order in permutations(deltas):
        text = Text("reader")
        for delta in order:
            text.merge(delta)
            value = text.value()
        values.add(value)
    return values


def test_edits_that_arrive_before_their_neighbours_or_targets_keep_their_effect():
    deltas = [Text("a").append("12")]
    for text in (Text("b"), Text("c")):
        for delta in deltas:
            text.merge(delta)
        deltas.append(text.insert(1, text.actor))
    deltas.append(text.delete(0))

    assert values_in_all_orders(deltas) == {"cb2"}


def test_concurrent_inserts_beside_a_leading_tombstone_converge():
    first, second, third = map(Text, "xyz")
    second.merge(start := first.append("a"))
    deltas = [start, first.append("c"), first.delete(0)]
    for delta in deltas:
        third.merge(delta)

    assert values_in_all_orders([*deltas, second.append("b"), third.insert(0, "d")]) == {"dcb"}
