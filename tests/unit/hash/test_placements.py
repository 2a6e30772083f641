"""Tests of the placement algorithms: membership, validation and determinism."""

import subprocess
import sys
import zlib
from collections import Counter
from enum import Enum, StrEnum
from functools import partial
from random import Random
from typing import Any

import pytest

from aegis_replication.errors import (
    AegisError,
    CorruptPlacement,
    DuplicateNode,
    EmptyPlacement,
    InvalidCount,
    InvalidKey,
    InvalidNode,
    InvalidWeight,
    NotSupported,
    PlacementError,
    UnknownHashFunction,
    UnknownNode,
)
from aegis_replication.hash import (
    ALGORITHMS,
    HASH_FUNCTIONS,
    AnchorHash,
    BoundedLoad,
    HashFunction,
    HashRing,
    JumpHash,
    KetamaRing,
    MaglevHash,
    MultiProbeHash,
    Node,
    Placement,
    RendezvousHash,
    VirtualNode,
    placement_from_bytes,
)
from aegis_replication.hash.maglev import TABLE_SIZE_MAX
from tests.support.variants import long, quick

EVERY = sorted(ALGORITHMS)
KEYS = [f"user:{index}" for index in range(2_000)]


def placement(algorithm: str, *nodes: Any) -> Any:
    made: Any = ALGORITHMS[algorithm]
    return made(nodes=nodes or ("n1", "n2", "n3"))


# --- what callers pass ----------------------------------------------------------------------------------------------


@quick("rendezvous", "bounded_load")
@pytest.mark.parametrize("algorithm", ["ring", "ketama", "rendezvous", "maglev", "bounded_load"])
def test_nodes_can_be_given_as_name_to_weight_mapping(algorithm: str) -> None:
    made: Any = ALGORITHMS[algorithm]
    weighed = made(nodes={"small": 1, "large": 9})

    assert weighed == made(nodes=[Node("small"), Node("large", 9.0)])
    assert {share.node: share.share > 0.7 for share in weighed.stats().shares} == {"small": False, "large": True}

    weighed.add_nodes({"third": 2})

    assert {node.id: node.weight for node in weighed.nodes} == {"small": 1.0, "large": 9.0, "third": 2.0}


@pytest.mark.parametrize("algorithm", ["jump", "anchor", "multi_probe"])
def test_unweighted_algorithm_rejects_mapping_with_weights(algorithm: str) -> None:
    made: Any = ALGORITHMS[algorithm]

    assert made(nodes={"a": 1, "b": 1.0}) == made(nodes=["a", "b"])
    with pytest.raises(NotSupported, match="'b' has weight 9"):
        made(nodes={"a": 1, "b": 9})


@quick("bounded_load")
@pytest.mark.parametrize("algorithm", EVERY)
def test_string_is_rejected_as_list_of_nodes_or_keys(algorithm: str) -> None:
    made: Any = ALGORITHMS[algorithm]

    for text in ("abc", b"abc"):
        with pytest.raises(InvalidNode, match=r"nodes = b?'abc'.*wrap it in a list"):
            made(nodes=text)
        with pytest.raises(InvalidNode, match="nodes = "):
            made().add_nodes(text)
        with pytest.raises(InvalidKey, match=r"keys = b?'abc'.*wrap it in a list"):
            placement(algorithm).get_many(text)
    with pytest.raises(InvalidNode, match="nodes = 3 is of type int"):
        made(nodes=3)


@quick("bounded_load")
@pytest.mark.parametrize("algorithm", EVERY)
def test_nodes_given_as_set_have_deterministic_order(algorithm: str) -> None:
    names = [f"n{number}" for number in range(9)]
    made: Any = ALGORITHMS[algorithm]

    assert made(nodes=set(names)) == made(nodes=frozenset(reversed(names))) == made(nodes=names)


def test_numpy_numbers_are_accepted() -> None:
    numpy = pytest.importorskip("numpy")
    three = numpy.int64(3)

    assert HashRing(numpy.int32(20), nodes={"a": numpy.float32(2), "b": numpy.int8(1)}) == HashRing(
        20, nodes={"a": 2, "b": 1}
    )
    assert BoundedLoad(numpy.uint8(29), numpy.float32(1.25), nodes=["a"]) == BoundedLoad(29, 1.25, nodes=["a"])
    assert MaglevHash(numpy.int64(1_009), nodes=["a"]) == MaglevHash(1_009, nodes=["a"])
    assert AnchorHash(numpy.int64(16), nodes=["a"]).to_bytes() == AnchorHash(16, nodes=["a"]).to_bytes()
    assert JumpHash.hash(numpy.uint64(2**63), numpy.int16(100)) == JumpHash.hash(2**63, 100)
    assert placement("ring").get_nodes("k", three) == placement("ring").get_nodes("k", 3)
    with pytest.raises(InvalidCount):
        JumpHash(numpy.bool_(True))  # type: ignore[arg-type]
    with pytest.raises(InvalidCount):
        JumpHash(numpy.float64(2.0))


# --- the cost of a change -------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("algorithm", sorted({*EVERY} - {"ketama"}))  # whose hash function is its own
def test_membership_change_does_not_rehash_existing_nodes(algorithm: str) -> None:
    hashed: list[bytes] = []
    function = HashFunction("counted", lambda key: hashed.append(key) or HASH_FUNCTIONS["xxh3_64"].digest(key))
    made: Any = ALGORITHMS[algorithm]
    grown = made(nodes=[f"n{number}" for number in range(100)], hash_function=function)

    for change in (
        lambda: grown.add_node("new"),
        lambda: grown.set_weight("new", 1.0),
        lambda: grown.remove_node("new"),
    ):
        hashed.clear()
        change()

        assert not [key for key in hashed if key.startswith(b"n") and not key.startswith(b"new")]


@pytest.mark.long
@pytest.mark.parametrize("made", [lambda **given: HashRing(7, **given), KetamaRing], ids=["ring", "ketama"])
def test_incrementally_updated_ring_equals_rebuilt_ring(made: Any) -> None:
    random = Random(5)
    ring = made()

    for _ in range(120):
        name, weight = f"n{random.randrange(30)}", random.choice([1, 1, 2])
        if name not in ring:
            ring.add_node(name, weight=weight)
        elif random.random() < 0.5:
            ring.set_weight(name, weight)
        else:
            ring.remove_node(name)
        if len(ring) and random.random() < 0.7:  # else the next change comes before a lookup
            changed, new = ring._view(), made(nodes=ring.nodes)._view()

            assert (changed.points, changed.owners) == (new.points, new.owners)
            assert changed.table == new.table


def test_ring_hashes_only_the_added_nodes_points() -> None:
    hashed: list[bytes] = []
    function = HashFunction("counted", lambda key: hashed.append(key) or HASH_FUNCTIONS["xxh3_64"].digest(key))
    ring = HashRing(50, nodes=[f"n{number}" for number in range(100)], hash_function=function)
    ring.get_node("key")
    hashed.clear()

    ring.add_node("new")
    ring.get_node("key")

    assert len(hashed) == 51


def test_anchor_hash_state_is_independent_of_capacity() -> None:
    large = AnchorHash(1 << 20, nodes=["a", "b", "c"])
    large.remove_node("b")

    assert (large._snapshot.history.first_fresh, large._snapshot.history.given_up) == (3, (1,))


# --- membership -----------------------------------------------------------------------------------------------------


@quick("bounded_load")
@pytest.mark.parametrize("algorithm", EVERY)
def test_every_algorithm_implements_placement_protocol(algorithm: str) -> None:
    made: Placement = placement(algorithm)

    assert made.algorithm == algorithm
    assert [node.id for node in made.nodes] == ["n1", "n2", "n3"]
    assert made.get_node("user:1") in {"n1", "n2", "n3"}
    assert made.get_node(b"user:1") == made.get_node("user:1")


@quick("bounded_load")
@pytest.mark.parametrize("algorithm", EVERY)
def test_lookup_without_nodes_raises_empty_placement(algorithm: str) -> None:
    empty = ALGORITHMS[algorithm]()  # type: ignore[call-arg]

    assert empty.is_empty
    assert len(empty) == empty.node_count == 0
    for use in (
        lambda: empty.get_node("k"),
        lambda: empty.get_nodes("k", 2),
        lambda: empty.get_many(["k"]),
        lambda: empty.stats(),
        lambda: empty.explain("k"),
        lambda: empty.diff(placement(algorithm)),
        lambda: placement(algorithm).diff(empty),
    ):
        with pytest.raises(EmptyPlacement, match="add_node"):
            use()


@pytest.mark.parametrize("algorithm", EVERY)
def test_duplicate_and_unknown_nodes_are_refused_and_change_nothing(algorithm: str) -> None:
    made = placement(algorithm)
    before = made.to_bytes()

    with pytest.raises(DuplicateNode, match="'n1'"):
        made.add_node("n1")
    with pytest.raises(DuplicateNode):
        made.add_nodes(["n4", "n5", "n4"])
    with pytest.raises(UnknownNode, match=r"'n9'.*n1, n2, n3"):
        made.remove_node("n9")
    with pytest.raises(UnknownNode):
        made.set_weight("n9", 1.0)

    assert made.to_bytes() == before


@pytest.mark.parametrize("algorithm", EVERY)
def test_add_and_remove_are_idempotent(algorithm: str) -> None:
    made = placement(algorithm)
    made.add("n4", labels={"zone": "a"})
    made.add("n4", labels={"zone": "a"})

    assert made.node_count == 4
    with pytest.raises(DuplicateNode):
        made.add("n4", labels={"zone": "b"})

    made.remove("n4")
    made.remove("n4")

    assert made.node_count == 3
    assert "n4" not in made


@quick("-1-bounded_load")
@pytest.mark.parametrize("algorithm", EVERY)
@pytest.mark.parametrize("weight", [0, 0.0, -1, float("nan"), float("inf"), "2", None, True])
def test_invalid_weights_are_rejected(algorithm: str, weight: Any) -> None:
    made = placement(algorithm)

    with pytest.raises(InvalidWeight, match="n4"):
        made.add_node("n4", weight=weight)

    assert made.node_count == 3


@pytest.mark.parametrize("algorithm", ["jump", "anchor", "multi_probe"])
def test_unweighted_algorithms_reject_weights_and_suggest_alternative(algorithm: str) -> None:
    made = placement(algorithm)

    with pytest.raises(NotSupported, match="RendezvousHash"):
        made.add_node("n4", weight=2.0)
    with pytest.raises(NotSupported, match="HashRing"):
        made.set_weight("n1", 2.0)


def test_weights_too_small_or_large_are_rejected() -> None:
    with pytest.raises(InvalidWeight, match="150 vnodes"):
        HashRing(nodes=["n1"]).add_node("n2", weight=0.001)
    with pytest.raises(InvalidWeight, match="65,536"):
        HashRing(nodes=["n1"]).add_node("n2", weight=1e6)
    with pytest.raises(InvalidWeight, match="gives inf virtual nodes"):
        HashRing(nodes=["n1"]).add_node("n2", weight=1e308)
    with pytest.raises(InvalidWeight, match="slots"):
        MaglevHash(nodes=["n1"]).add_node("n2", weight=1e-9)


@pytest.mark.parametrize("id", ["", 7, None, b"n1", "x" * 256, "\ud800"])
def test_invalid_node_names_and_labels_are_rejected(id: Any) -> None:
    with pytest.raises(InvalidNode):
        HashRing().add_node(id)
    with pytest.raises(InvalidNode):
        HashRing().add_node("n1", labels={"zone": id})


@quick("bounded_load-None")
@pytest.mark.parametrize("key", [None, 7, 1.5, ("a",), ["a"]])
@pytest.mark.parametrize("algorithm", EVERY)
def test_keys_must_be_text_or_bytes(algorithm: str, key: Any) -> None:
    made = placement(algorithm)

    for use in (made.get_node, made.key_position, made.explain, lambda key: made.get_nodes(key, 2)):
        with pytest.raises(InvalidKey, match=type(key).__name__):
            use(key)
    for many in (["a", key], [b"a", key], [key, "a"], ["a"] * 200 + [key]):
        with pytest.raises(InvalidKey):
            made.get_many(many)


def test_bytes_like_keys_are_accepted_and_surrogates_rejected() -> None:
    ring = placement("ring")

    assert ring.get_node(bytearray(b"k")) == ring.get_node(memoryview(b"k")) == ring.get_node("k")
    for use in (ring.get_node, lambda key: ring.get_many(["a", key]), JumpHash(3).get_node):
        with pytest.raises(InvalidKey, match="Unicode"):
            use("\ud800")


@quick("<lambda>9", "<lambda>18", "<lambda>21", "<lambda>22", "<lambda>26")
@pytest.mark.parametrize(
    "make",
    [
        lambda: HashRing(0),
        lambda: HashRing(-1),
        lambda: HashRing(10**9),
        lambda: HashRing(True),
        lambda: HashRing(1.5),  # type: ignore[arg-type]
        lambda: JumpHash(0),
        lambda: JumpHash(-3),
        lambda: JumpHash.hash("k", 0),
        lambda: JumpHash.hash("k", -1),
        lambda: JumpHash.hash(-1, 3),
        lambda: JumpHash.hash(1 << 64, 3),
        lambda: JumpHash(3).bucket_u64(-1),
        lambda: JumpHash(3).bucket_u64(True),
        lambda: MaglevHash(100),
        lambda: MaglevHash(0),
        lambda: MaglevHash(TABLE_SIZE_MAX + 1),
        lambda: MaglevHash(101, nodes=["n1", "n2"]),
        lambda: AnchorHash(0),
        lambda: AnchorHash(1, nodes=["n1", "n2"]),
        lambda: MultiProbeHash(0),
        lambda: BoundedLoad(0),
        lambda: BoundedLoad(load_factor=0.99),
        lambda: BoundedLoad(load_factor=float("nan")),
        lambda: BoundedLoad(vnodes=0),
        lambda: HashRing(nodes=["n1"]).get_nodes("k", 0),
        lambda: HashRing(nodes=["n1"]).get_nodes("k", -1),
        lambda: HashRing(nodes=["n1"]).get_nodes("k", True),
        lambda: HashRing(nodes=["n1"]).diff(HashRing(nodes=["n1"]), replicas=0),
        lambda: RendezvousHash(nodes=["n1"]).stats(sample_count=0),
        lambda: HashRing(nodes=["n1"]).node_at(1 << 64),
    ],
)
def test_counts_out_of_range_are_refused(make: Any) -> None:
    with pytest.raises(InvalidCount, match=r"\d"):
        make()


def test_invalid_maglev_table_size_error_suggests_valid_size() -> None:
    with pytest.raises(InvalidCount, match=r"2 \* 32769: give a prime, such as 65539"):
        MaglevHash(65_538)
    with pytest.raises(InvalidCount, match=r"MaglevHash\(table_size=(\d+)\)"):
        MaglevHash(251, nodes=["n1", "n2", "n3"])


def test_jump_hash_can_remove_only_its_last_node() -> None:
    jump = JumpHash(4)

    with pytest.raises(NotSupported, match="AnchorHash"):
        jump.remove_node("0")
    jump.remove_node("3")

    assert jump.node_count == 3


@pytest.mark.filterwarnings("ignore:hash function .* 64-bit")
def test_hash_function_can_be_given_by_name_or_object() -> None:
    with pytest.raises(UnknownHashFunction, match=r"'md4'.*xxh3_64"):
        HashRing(hash_function="md4")
    own = HashFunction("own", lambda key: len(key) << 58)
    for wrong in (
        HashFunction("negative", lambda key: -1),
        HashFunction("wide", lambda key: 1 << 64),
        HashFunction("bytes", lambda key: b""),  # type: ignore[arg-type,return-value]
        HashFunction("two answers", lambda key: 1, lambda key: bytes(8)),
    ):
        with pytest.raises(UnknownHashFunction, match=wrong.name):
            HashRing(hash_function=wrong)

    assert HashRing(nodes=["n1"], hash_function=own).hash_function == "own"
    for name in HASH_FUNCTIONS:
        ring = HashRing(nodes=["n1", "n2", "n3"], hash_function=name)
        assert ring.get_many(KEYS) == [ring.get_node(key) for key in KEYS]


@pytest.mark.parametrize("algorithm", EVERY)
def test_placement_errors_are_aegis_errors_and_value_errors(algorithm: str) -> None:
    with pytest.raises(AegisError):
        placement(algorithm).add_node("n1")
    with pytest.raises(ValueError, match="n1"):
        placement(algorithm).add_node("n1")


# --- ring -----------------------------------------------------------------------------------------------------------


def test_ring_counts_its_virtual_nodes_by_weight() -> None:
    ring = HashRing(150)
    ring.add_node("a")
    ring.add_node("b", weight=2.0)

    points = ring.virtual_nodes()

    assert ring.virtual_node_count == len(points) == 450
    assert Counter(point.node for point in points) == {"a": 150, "b": 300}
    assert points == sorted(points, key=lambda point: (point.position, point.node))
    assert VirtualNode("a", 7, ring.key_position("a:7")) in points
    assert HashRing().virtual_node_count == 0


@pytest.mark.filterwarnings("ignore:hash function .* 64-bit")
def test_ring_goes_clockwise_and_wraps_at_the_top() -> None:
    positions = {"a:0": 100, "b:0": 1 << 63, "low": 7, "at": 100, "mid": 101, "top": (1 << 64) - 1}
    ring = HashRing(
        1, nodes=["a", "b"], hash_function=HashFunction("table", lambda key: positions.get(key.decode(), 0))
    )

    assert [ring.get_node(key) for key in ("low", "at", "mid", "top")] == ["a", "a", "b", "a"]
    assert ring.get_nodes("mid", 2) == ["b", "a"]
    assert "wraps" in str(ring.explain("top"))


@pytest.mark.filterwarnings("ignore:hash function .* 64-bit")
def test_point_collisions_are_resolved_by_node_name() -> None:
    everything_collides = HashFunction("constant", lambda key: 5)
    ring = HashRing(3, nodes=["b", "a", "c"], hash_function=everything_collides)

    assert ring.get_nodes("k", 3) == ["a", "b", "c"]
    ring.remove_node("a")
    assert ring.get_node("k") == "b"


@pytest.mark.long
def test_ring_lookup_table_is_exact_with_many_virtual_nodes() -> None:
    ring = HashRing(3_000, nodes=[f"n{index}" for index in range(40)])
    view = ring._view()

    assert [ring.get_node(key) for key in KEYS] == [view.locate(ring.key_position(key)) for key in KEYS]
    assert ring.get_many(KEYS) == [ring.get_node(key) for key in KEYS]


def test_readme_examples_work() -> None:
    ring = HashRing(150)
    for node in ("node-1", "node-2", "node-3"):
        ring.add_node(node)

    replicas = ring.get_nodes("user:123", 3)

    assert replicas[0] == replicas.primary == ring.get_node("user:123")
    assert set(replicas) == {"node-1", "node-2", "node-3"}
    assert JumpHash.hash("user:123", 3) == JumpHash(3).bucket("user:123")


# --- the same everywhere --------------------------------------------------------------------------------------------

_ELSEWHERE = """
import sys
from aegis_replication.hash import placement_from_bytes
made = placement_from_bytes(bytes.fromhex(sys.argv[1]))
print(",".join(made.get_many([f"user:{index}" for index in range(2_000)])))
"""


@quick("bounded_load")
@pytest.mark.parametrize("algorithm", [*EVERY[:2], *long(*EVERY[2:])])
def test_placement_is_independent_of_python_hash_seed(algorithm: str) -> None:
    made = placement(algorithm, "n1", "n2", "n3", "n4")

    answer = subprocess.run(
        [sys.executable, "-c", _ELSEWHERE, made.to_bytes().hex()],
        env={"PYTHONHASHSEED": "12345", "PYTHONPATH": ":".join(sys.path)},
        capture_output=True,
        text=True,
        check=True,
    )

    assert answer.stdout.strip() == ",".join(made.get_many(KEYS))


def test_results_are_identical_without_numpy(monkeypatch: pytest.MonkeyPatch) -> None:
    ring, jump = HashRing(nodes=[f"n{index}" for index in range(20)]), JumpHash(1_000)
    whatever_is_here = ring.get_many(KEYS), jump.get_many(KEYS), jump.bucket_many(KEYS)

    monkeypatch.setattr("aegis_replication.hash.ring.load_numpy", lambda: None)
    monkeypatch.setattr("aegis_replication.hash.jump.load_numpy", lambda: None)

    assert (ring.get_many(KEYS), jump.get_many(KEYS), jump.bucket_many(KEYS)) == whatever_is_here
    assert ring.get_many(KEYS) == [ring.get_node(key) for key in KEYS]
    assert jump.bucket_many(KEYS) == [jump.bucket(key) for key in KEYS]


def test_ketama_node_at_accepts_only_32_bit_positions() -> None:
    ring = KetamaRing(nodes=["n1", "n2"])

    assert ring.node_at((1 << 32) - 1) in {"n1", "n2"}
    with pytest.raises(InvalidCount):
        ring.node_at(1 << 32)


@pytest.mark.parametrize("algorithm", ["ring", "ketama", "bounded_load"])
def test_ring_refuses_members_of_a_text_enum_and_names_the_id_that_moves_no_keys(algorithm: str) -> None:
    servers = Enum("servers", {"A": "n1", "B": "n2"}, type=str)
    ring = placement(algorithm, *StrEnum("servers", {"C": "n3"}))

    with pytest.raises(InvalidNode, match=r"both 'servers\.A' and 'n1'.* use 'servers\.A'"):
        ring.add_nodes(servers)

    assert ring == placement(algorithm, "n3")


def test_spread_may_be_an_iterator_but_not_a_set() -> None:
    ring: Any = HashRing(4, nodes=[Node(f"n{index}", labels={"zone": "ab"[index % 2]}) for index in range(6)])
    other = HashRing(4, nodes=ring.nodes[1:])

    assert all(ring.get_nodes(key, 2, iter(["zone"])) == ring.get_nodes(key, 2, ["zone"]) for key in KEYS[:50])
    assert ring.diff(other, replicas=2, spread=iter(["zone"])) == ring.diff(other, replicas=2, spread=["zone"])
    with pytest.raises(PlacementError, match="is a set"):
        ring.get_nodes("key", 2, {"zone", "host"})


@pytest.mark.parametrize("algorithm", EVERY)
def test_subclass_that_overrides_a_method_is_not_decoded_as_its_base(algorithm: str) -> None:
    base = ALGORITHMS[algorithm]
    pinned = type("Pinned", (base,), {"get_node": lambda self, key: "n1"})()

    for decode in (placement_from_bytes, base.from_bytes):
        with pytest.raises(CorruptPlacement, match=r"Pinned\.from_bytes"):
            decode(pinned.to_bytes())

    assert pinned.from_bytes(pinned.to_bytes()) == pinned.from_bytes(base().to_bytes()) == pinned


@pytest.mark.parametrize("digest", [lambda key: -zlib.crc32(key) << 31, lambda key: zlib.crc32(key) << 40])
def test_signed_or_wide_hash_function_is_refused(digest: Any) -> None:
    with pytest.raises(UnknownHashFunction, match="64-bit"):
        HashRing(hash_function=HashFunction("own", digest))


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:hash function .* 64-bit")
@pytest.mark.parametrize("algorithm", sorted(ALGORITHMS.keys() - {"ketama"}))
def test_narrow_hash_function_is_refused_unless_it_balances_the_keys(algorithm: str) -> None:
    make = partial(ALGORITHMS[algorithm], nodes=list("abcd"), hash_function=HashFunction("own", zlib.crc32))

    if algorithm in ("maglev", "multi_probe", "bounded_load"):
        with pytest.raises(UnknownHashFunction, match="64-bit"):
            make()
    else:
        assert max(Counter(map(make().get_node, map("k{}".format, range(800)))).values()) < 300


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:hash function .* 64-bit")
@pytest.mark.parametrize("algorithm", ["maglev", "multi_probe", "bounded_load"])
def test_hash_function_without_the_sign_bit_balances_the_keys(algorithm: str) -> None:
    positive = HashFunction("own", lambda key: HASH_FUNCTIONS["xxh64"].digest(key) >> 1)

    placement = ALGORITHMS[algorithm](nodes=list("abcd"), hash_function=positive)

    assert max(Counter(map(placement.get_node, map("k{}".format, range(800)))).values()) < 320


def test_saved_placement_with_a_narrow_hash_function_loads_with_a_warning() -> None:
    saved = MaglevHash(401, nodes=["n1"], hash_function=HashFunction("own", HASH_FUNCTIONS["xxh64"].digest)).to_bytes()

    with pytest.warns(RuntimeWarning, match="64-bit"):
        loaded = placement_from_bytes(saved, hash_functions=[HashFunction("own", zlib.crc32)])

    assert loaded.to_bytes() == saved


def test_hash_function_may_accept_only_some_keys() -> None:
    numbers = HashFunction("numbers", lambda key: int(key or b"0"))

    assert JumpHash(nodes=["n1"], hash_function=numbers).get_node("7") == "n1"


def test_maglev_node_without_a_slot_warns() -> None:
    table = MaglevHash(401, nodes={"a": 133.2, "b": 133.2, "c": 133.2, "d": 1})

    with pytest.warns(RuntimeWarning, match="node 'd' got none of the 401 slots"):
        assert sorted(table.get_nodes("key", 4)) == ["a", "b", "c"]


def test_subclass_with_its_own_encoding_is_compared_by_it() -> None:
    class Salted(HashRing):
        salt = b"a"

        def to_bytes(self) -> bytes:
            return self.salt + super().to_bytes()

    other = Salted()
    other.salt = b"b"

    assert Salted() == Salted() != other


def test_subclass_may_have_a_helper_named_encode() -> None:
    ring = type("Own", (HashRing,), {"_encode": lambda self, key: key.encode()})()

    assert ring.to_bytes() == HashRing().to_bytes()
