"""The delta of a Text or List, which keeps its live dots between calls, equals the delta by the definition."""

from contextlib import suppress
from random import Random

import pytest

from aegis_replication.crdt import Delta, List, Text, _incremental, kernel
from aegis_replication.crdt.fugue import RIGHT, ROOT, Run
from aegis_replication.crdt.renaming import Renaming
from aegis_replication.crdt.sequence import Sequence
from aegis_replication.errors import AegisError

WEIGHTS = {"edit": 12, "late": 5, "state": 2, "steps": 1, "reset": 1, "collect": 1, "retire": 1, "copy": 1}


def by_definition(replica, context):
    """Return the delta from a pass over all entries of a full copy."""
    state = replica.delta()
    context = Renaming(state.retired).context(context)
    if not context.covers(state.stable):
        context = context.minus(state.stable)
    store = kernel.since(state.kind, state.store, context)
    kept = kernel.live(state.kind, state.store).minus(kernel.live(state.kind, store)).meet(context)
    return state._with_contents(store, state.context.minus(kept))


def edit(replica, random):
    at = random.choice((len(replica), random.randint(0, len(replica))))
    if at < len(replica) and random.random() < 0.5:
        return replica.delete(at, random.randint(1, min(3, len(replica) - at)))
    content = "abc"[: random.randint(1, 3)]
    return replica.insert(at, content) if isinstance(replica, Text) else replica.insert(at, *content)


def exchange(replicas):
    for source in replicas * 2:
        for target in replicas:
            target.merge(source.delta(target.context()))


def check_history(kind, seed):
    """Change three replicas in every way, and compare their deltas for new and old contexts at random times."""
    random, deltas, contexts = Random(seed), [], []
    replicas = [kind(actor) for actor in "abc"]
    for step in range(80):
        replica, other = replicas[place := random.randrange(3)], random.choice(replicas)
        match random.choices([*WEIGHTS], WEIGHTS.values())[0]:
            case "edit":
                deltas.append(edit(replica, random))
            case "late" if deltas:
                with suppress(AegisError):  # it may precede a retirement that is forgotten
                    replica.merge(Delta.from_bytes(random.choice(deltas[-8:]).to_bytes()))
            case "state":
                replica.merge(random.choice((other, other.delta(replica.context()))))
            case "steps" if not (replica._stable or other._stable):
                [*_incremental.merge(replica, other.delta())]
            case "reset":  # as a subscriber of a nested sequence is told of a map's removal
                replica.merge(other.delta()._with_contents({}, other.context()))
            case "collect":  # the others learn of it by later merges
                exchange(replicas)
                replica.collect(replica.context())
            case "retire":
                exchange(replicas)
                replicas[place], cut = replica.copy(f"r{step}"), replica.context()
                for each in replicas:
                    each.delta(cut)
                    each.collect(cut, retired=[replica.actor] if cut.highest(replica.actor) else [])
            case "copy":
                loaded = kind.from_bytes(replica.to_bytes(), f"l{step}")
                replicas[place] = random.choice((loaded, replica.copy(f"c{step}")))
        contexts += filter(None, [replica.context()])
        for each in random.sample(replicas, random.randrange(3)) if contexts else ():
            context = random.choice(random.choice((contexts, contexts[-3:])))
            assert each.delta(context) == by_definition(each, context), (seed, step)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("kind", [Text, List])
def test_delta_equals_that_of_a_pass_over_all_entries(kind, seed):
    check_history(kind, seed)


@pytest.mark.long
@pytest.mark.parametrize("method", ["_update_caches", "_invalidate_caches"])
def test_comparison_detects_live_dots_that_outlast_a_change(method, monkeypatch):
    right = getattr(Sequence, method)

    def keep_live_dots(self, *arguments):
        live, result = self._live, right(self, *arguments)
        self._live = live
        return result

    def check_histories():
        for seed in range(30):
            check_history(Text, seed)

    monkeypatch.setattr(Sequence, method, keep_live_dots)

    with pytest.raises(AssertionError):
        check_histories()


def test_delta_follows_a_run_that_a_merge_extends():
    text = Text()
    for content in ("ab", "abcd"):
        text.merge(Delta(Text, {("a", 1): Run(ROOT, RIGHT, content)}))

        assert text.delta(text.context()).is_empty


def test_delta_is_unaffected_by_later_edits():
    text = Text("a")
    text.append("one")
    read = text.context()
    text.append("two")
    delta = text.delta(read)
    encoded = delta.to_bytes()

    text.delete(0, 6)
    text.delta(read)
    text.collect(text.context())

    assert delta.to_bytes() == encoded
