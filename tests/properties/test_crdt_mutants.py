"""Tests that the CRDT laws detect mutants. Each mutant omits one step, as real implementations have done."""

import random
from collections.abc import Callable
from typing import Any, NamedTuple

import pytest

from aegis_replication.crdt import counters, delta, encoding, fugue, kernel, maps, registers, replica, sequence, sets
from aegis_replication.crdt.delta import Delta
from aegis_replication.crdt.maps import ORMap
from aegis_replication.crdt.renaming import Retired
from aegis_replication.crdt.replica import Replica
from aegis_replication.crdt.sets import GSet, ORSet, RWSet
from aegis_replication.errors import AegisError
from aegis_replication.vector_clock import VersionVector
from tests.properties.crdt_histories import LIVES, drawn_steps
from tests.properties.crdt_laws import (
    check_bound,
    law_actors,
    law_bytes,
    law_collect,
    law_deltas,
    law_join,
    law_level,
    law_mutators,
    law_parts,
    law_retire,
    law_shipped,
)
from tests.properties.crdt_oracle import judge
from tests.support import variants

Patch = pytest.MonkeyPatch


class Mutant(NamedTuple):
    what: str
    apply: Callable[[Patch], None]
    law: Callable[[int], None]  # given a seed


def law_of(law: Callable[..., None], name: str) -> Callable[[int], None]:
    return lambda seed: law(LIVES[name], drawn_steps(seed, 10 + seed % 20))


def oracle_of(name: str) -> Callable[[int], None]:
    return lambda seed: judge(name, drawn_steps(seed, 10 + seed % 20))


def escrow(seed: int) -> None:
    rng = random.Random(seed)
    taken = [(rng.randint(0, 3), rng.randint(0, 2), rng.randint(0, 2), rng.randint(1, 9)) for _ in range(40)]
    check_bound(taken, bound=0)


def a_remove_reaches_who_has_not_heard(seed: int) -> None:
    """Check a remove delta that reaches a replica which doesn't know of the retirement of the element's actor."""
    one, left = ORSet("one"), ORSet("left")
    one.merge(left.add("x"))
    other = one.copy("other")
    one.collect(one.context(), retired=["left"])
    other.merge(one.remove("x"))
    assert "x" not in other


def an_add_outlives_a_gap(seed: int) -> None:
    one = RWSet("one")
    one.remove("x")
    cut, late = one.context(), one.copy("late")
    one.remove("x")  # lost on the way
    late.merge(one.add("x"))
    late.collect(cut)
    late.merge(one)
    assert "x" in late


def a_write_beside_a_remove_stays(seed: int) -> None:
    one, other = ORMap("one"), ORMap("other")
    one.at("tags", GSet).add("x")
    other.merge(one)
    one.remove("tags")
    other.at("tags", GSet).add("x")
    one.merge(other)
    assert one.value() == {"tags": {"x"}}


def add_once_in_a_map(patch: Patch) -> None:
    """Give a present element no second dot, so that it is lost when its key's removal takes the first."""

    def add(self: GSet, element: Any) -> Delta:
        return self._emit({}) if element in self._store else self._replace(element, True, [])

    patch.setattr(GSet, "add", add)


def ship_the_living_context(patch: Patch) -> None:
    """Share the context with a sent state, so that later updates count as removed."""
    copied = Replica._copy_state
    patch.setattr(Replica, "_copy_state", lambda self: copied(self)._replace(context=self._context))


def ship_the_whole_context(patch: Patch) -> None:
    """Send the whole context with a delta, so that dots which the receiver never got count as removed."""
    emit = Replica._emit

    def emitting(self: Any, fragment: Any, gone: Any = (), round: Any = None) -> Delta:
        made = emit(self, fragment, gone, round)
        made._context = self._context.copy()
        return made

    patch.setattr(Replica, "_emit", emitting)


def forget_what_a_change_replaced(patch: Patch) -> None:
    emit = Replica._emit
    patch.setattr(Replica, "_emit", lambda self, fragment, gone=(), round=None: emit(self, fragment, (), round))


def join_without_context(patch: Patch) -> None:
    """Merge as the original's sets do: a removed element returns with the next merge of a stale replica."""
    patch.setattr(kernel, "_keys_to_check", lambda *_: [])


def take_the_maximum_of_dots(patch: Patch) -> None:
    """Keep only the highest dot, as the original's dotted version vectors do, so that gaps count as seen."""
    add_run = VersionVector._replace

    def replacing(self: Any, actor: str, found: Any) -> None:
        add_run(self, actor, [(1, max((last for _, last in found), default=0))] if found else [])

    patch.setattr(VersionVector, "_replace", replacing)


def keep_the_first_of_equal_stamps(patch: Patch) -> None:
    """First arrival wins: the delta CRDT reference code, Rust's crdts and others."""
    patch.setattr(registers, "latest_write", lambda leaf: max(leaf.items(), key=lambda item: item[1][:2]))
    patch.setattr(maps, "latest_write", lambda leaf: max(leaf.items(), key=lambda item: item[1][:2]))


def keep_mine_of_equal_stamps(patch: Patch) -> None:
    def resolve(cls: Any, dot: Any, mine: Any, theirs: Any) -> Any:
        return mine if mine[:2] >= theirs[:2] else theirs

    patch.setattr(registers.LWWRegister, "resolve", classmethod(resolve))


def leave_rounds_open(patch: Patch) -> None:
    """Keep counting under a dot that was already sent, and that another replica may have reset."""
    patch.setattr(Replica, "end_rounds", lambda self: None)
    patch.setattr(Delta, "_close_round", lambda self: None)


def count_under_one_dot(patch: Patch) -> None:
    """Riak's embedded counter: a concurrent reset resets nothing."""

    def change(self: Any, plus: int, minus: int) -> Delta:
        old = counters.own_dot(self)
        before = self._store.get(old, (0, 0))
        return counters.replace_own(self, old, (before[0] + plus, before[1] + minus))

    patch.setattr(counters.ResettableCounter, "_change", change)


def replace_unseen_writes(patch: Patch) -> None:
    """Keep one dot per replica in a multi-value register, which makes it last-write-wins."""

    def resolve(kind: Any, mine: Any, my_context: Any, theirs: Any, their_context: Any) -> Any:
        found = original(kind, mine, my_context, theirs, their_context)
        kept = {dot: payload for dot, payload in {**mine, **found}.items() if payload is not None}
        for dot in sorted(kept)[:-1]:
            found[dot] = None
        return {dot: payload for dot, payload in found.items() if payload is not None or dot in mine}

    original = kernel._dot_fun_changes
    patch.setattr(kernel, "_dot_fun_changes", resolve)


def let_adds_win(patch: Patch) -> None:
    patch.setattr(sets.RWSet, "_is_present", staticmethod(lambda leaf: any(leaf.values())))


def let_removes_win(patch: Patch) -> None:
    """PyPI's crdts: a remove that never saw the add deletes it."""

    def drop(self: Any, element: Any, gone: Any) -> Delta:
        dots = [("abc"[at], number) for at in range(3) for number in range(1, 30)]
        self._store.pop(element, None)
        return self._emit({element: {}}, [*gone, *dots])

    patch.setattr(sets.ElementSet, "_remove_element_dots", drop)


def level_without_removals(patch: Patch) -> None:
    def since(self: Delta, context: Any, live: Any) -> Delta:
        store = kernel.since(self.kind, self.store, context)
        return Delta(self.kind, store, self.context.minus(context), settings=self.settings, stable=self.stable)

    patch.setattr(Delta, "_lacked_by", since)


def level_with_everything(patch: Patch) -> None:
    """Send the whole context with a partial store, so that the peer treats its other entries as removed."""

    def since(self: Delta, context: Any, live: Any) -> Delta:
        store = kernel.since(self.kind, self.store, context)
        return Delta(self.kind, store, self.context, settings=self.settings, stable=self.stable)

    patch.setattr(Delta, "_lacked_by", since)


def write_in_order_of_arrival(patch: Patch) -> None:
    patch.setattr(encoding, "canonical", lambda key: b"")


def spend_without_rights(patch: Patch) -> None:
    patch.setattr(counters.BoundedCounter, "_require_rights", lambda self, wanted: None)


def mint_a_dot_twice(patch: Patch) -> None:
    minted = Replica._mint_dots

    def minting(self: Any, dot_count: int = 1) -> Any:
        dot = minted(self, dot_count)
        if dot[1] % 5 == 0:
            self._context._prefix[dot[0]] = dot[1] - 1
            return minted(self, 1) if dot_count == 1 and dot[1] < 5 else (dot[0], dot[1] - 1)
        return dot

    patch.setattr(Replica, "_mint_dots", minting)


def trust_every_actor(patch: Patch) -> None:
    patch.setattr(Replica, "_check_actor", lambda self, context: None)
    patch.setattr(replica, "ActorReused", ValueError)


def order_siblings_by_arrival(patch: Patch) -> None:
    patch.setattr(fugue.Tree, "_original_dot", lambda self, first: [*self._store, first].index(first))


def collect_what_is_not_stable(patch: Patch) -> None:
    """Collect a remove that some replicas haven't seen, so that an older write returns."""

    def collect(cls: Any, store: Any, cut: Any) -> int:
        for key, leaf in [*store.items()]:
            if len(registers.latest_write(leaf)[1]) == 2:
                store[key] = {dot: write for dot, write in leaf.items() if len(write) == 3}
                if not store[key]:
                    del store[key]
        return 0

    patch.setattr(maps.LWWMap, "collect_store", classmethod(collect))


def fold_into_the_lowest_dot(patch: Patch) -> None:
    """Fold into the lowest dot, so that replicas that fold at different times disagree on the sum's dot."""

    def fold(store: Any, cut: Any) -> int:
        below = sorted(dot for dot in store if dot in cut)
        if len(below) < 2:
            return 0
        total = tuple(sum(store[dot][part] for dot in below) for part in (0, 1))
        for dot in below[1:]:
            del store[dot]
        store[below[0]] = (total[0] + 1, total[1])
        return len(below) - 1

    patch.setattr(counters, "fold", fold)


def collect_without_telling(patch: Patch) -> None:
    """Omit the cut from the deltas and states that are created after a collection."""
    emit = Replica._emit

    def emitting(self: Any, fragment: Any, gone: Any = (), round: Any = None) -> Delta:
        made = emit(self, fragment, gone, round)
        made.stable = delta.NOTHING
        return made

    patch.setattr(Replica, "_emit", emitting)
    opened = replica._exported_parts
    patch.setattr(replica, "_exported_parts", lambda other: opened(other)._replace(stable=delta.NOTHING))


def ignore_the_cut_of_a_delta(patch: Patch) -> None:
    """Take a collection's cut from full states, but not from deltas."""
    opened = replica._exported_parts
    patch.setattr(
        replica,
        "_exported_parts",
        lambda other: opened(other)._replace(**({"stable": delta.NOTHING} if isinstance(other, Delta) else {})),
    )


def part_without_the_gone(patch: Patch) -> None:
    decompose = Delta.decompose
    patch.setattr(Delta, "decompose", lambda self: [part for part in decompose(self) if part._store])


def collect_adds_that_may_have_seen_the_remove(patch: Patch) -> None:
    """Repeat a former bug: collect an add above the cut with the remove, though only a delta may be missing."""

    def collect_store(cls: Any, store: Any, cut: Any) -> int:
        for element, leaf in [*store.items()]:
            if any(not is_add and dot in cut for dot, is_add in leaf.items()):
                store[element] = {dot: is_add for dot, is_add in leaf.items() if not is_add and dot not in cut}
                if not store[element]:
                    del store[element]
        return 0

    patch.setattr(sets.RWSet, "collect_store", classmethod(collect_store))


def join_old_names(patch: Patch) -> None:
    """Akka: a state from before an actor was pruned brings the actor back."""
    patch.setattr(replica, "raised", lambda kind, parts, to, whose: parts)


def forget_names_at_once(patch: Patch) -> None:
    collect = Replica._collect_garbage
    patch.setattr(Replica, "_collect_garbage", lambda self, cut, retired: collect(self, cut, ()))


def retire_to_the_same_dots(patch: Patch) -> None:
    """Map the dots of two retired actors to the same dots."""
    right = replica.retirements

    def retirements(*arguments: Any) -> Any:
        return tuple(Retired(each.actor, 0, each.dot_count) for each in right(*arguments))

    patch.setattr(replica, "retirements", retirements)


def order_siblings_by_new_names(patch: Patch) -> None:
    patch.setattr(fugue.Tree, "_original_dot", lambda self, first: first)


def leave_erased_names(patch: Patch) -> None:
    right = sequence.Sequence.renamed_payload

    def renamed(cls: Any, dot: Any, payload: Any, renaming: Any) -> Any:
        return payload if type(payload) is fugue.Erase else right(dot, payload, renaming)

    patch.setattr(sequence.Sequence, "renamed_payload", classmethod(renamed))


def settle_equal_stamps_by_name(patch: Patch) -> None:
    for module in (registers, maps):
        patch.setattr(module, "latest_write", lambda leaf: max(leaf.items(), key=lambda item: (item[1][:2], item[0])))


def keep_one_retired_total(patch: Patch) -> None:
    fold = counters.fold_retired
    patch.setattr(counters, "fold_retired", lambda store, cut, add: fold(store, cut, lambda one, other: other))


MUTANTS = [
    Mutant("a delta ships the whole context", ship_the_whole_context, law_of(law_mutators, "ORSet")),
    Mutant("a delta ships the whole context, seen late", ship_the_whole_context, law_of(law_deltas, "ORSet")),
    Mutant("a change forgets what it replaced", forget_what_a_change_replaced, law_of(law_mutators, "MVRegister")),
    Mutant("a join without context", join_without_context, law_of(law_join, "ORSet")),
    Mutant("the maximum of dots", take_the_maximum_of_dots, law_of(law_deltas, "ORSet")),
    Mutant("first of equal stamps", keep_the_first_of_equal_stamps, law_of(law_join, "LWWMap")),
    Mutant("mine of equal stamps", keep_mine_of_equal_stamps, law_of(law_join, "LWWRegister without an actor")),
    Mutant("a round left open", leave_rounds_open, oracle_of("ResettableCounter")),
    Mutant("one dot per counting replica", count_under_one_dot, oracle_of("ResettableCounter")),
    Mutant("writes replaced unseen", replace_unseen_writes, oracle_of("MVRegister")),
    Mutant("adds win where removes should", let_adds_win, oracle_of("RWSet")),
    Mutant("removes win where adds should", let_removes_win, oracle_of("ORSet")),
    Mutant("a level without removals", level_without_removals, law_of(law_level, "ORSet")),
    Mutant("a level with everything", level_with_everything, law_of(law_level, "ORSet")),
    Mutant("bytes in order of arrival", write_in_order_of_arrival, law_of(law_bytes, "ORSet")),
    Mutant("spending without rights", spend_without_rights, escrow),
    Mutant("a dot minted twice", mint_a_dot_twice, law_of(law_mutators, "PNCounter")),
    Mutant("every actor trusted", trust_every_actor, law_of(law_actors, "ORSet")),
    Mutant("siblings in order of arrival", order_siblings_by_arrival, law_of(law_join, "Text")),
    Mutant("collected before it is stable", collect_what_is_not_stable, law_of(law_collect, "LWWMap")),
    Mutant("folded to another sum", fold_into_the_lowest_dot, law_of(law_collect, "ResettableCounter")),
    Mutant("collected without telling", collect_without_telling, law_of(law_retire, "Bag")),
    Mutant("the cut of a delta ignored", ignore_the_cut_of_a_delta, a_remove_reaches_who_has_not_heard),
    Mutant("adds above the cut", collect_adds_that_may_have_seen_the_remove, an_add_outlives_a_gap),
    Mutant("old names joined", join_old_names, law_of(law_retire, "ORSet")),
    Mutant("names forgotten at once", forget_names_at_once, law_of(law_retire, "ORSet")),
    Mutant("two retired to the same dots", retire_to_the_same_dots, law_of(law_retire, "MVRegister")),
    Mutant("siblings by new names", order_siblings_by_new_names, law_of(law_retire, "Text")),
    Mutant("erased under old names", leave_erased_names, law_of(law_retire, "Text")),
    Mutant("equal stamps by names", settle_equal_stamps_by_name, law_of(law_retire, "LWWMap")),
    Mutant("one retired total kept", keep_one_retired_total, law_of(law_retire, "GCounter")),
    Mutant("a shipped state goes on", ship_the_living_context, law_of(law_shipped, "ORSet")),
    Mutant("added once in a map", add_once_in_a_map, a_write_beside_a_remove_stays),
    Mutant("parts without what is gone", part_without_the_gone, law_of(law_parts, "ORSet")),
]
SEEDS = 400


@variants.quick("collected without telling", "siblings by new names")
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.what)
def test_laws_detect_crdt_mutant(mutant: Mutant, monkeypatch: Patch) -> None:
    mutant.apply(monkeypatch)

    caught = None
    for seed in range(SEEDS):
        try:
            mutant.law(seed)
        except (AssertionError, AegisError, pytest.fail.Exception) as error:
            caught = seed, error
            break

    assert caught is not None, f"{SEEDS} histories, and no law noticed"
    monkeypatch.undo()
    mutant.law(caught[0])  # silent where nothing is left out
