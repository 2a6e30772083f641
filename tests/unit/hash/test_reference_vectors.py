"""Check the placement algorithms against published reference values, balance bounds and bugs of the original crate."""

from collections import Counter

import pytest

from aegis_replication.errors import CorruptPlacement, IncompatibleVersion, InvalidCount, UnknownHashFunction
from aegis_replication.hash import (
    ALGORITHMS,
    AnchorHash,
    BoundedLoad,
    HashFunction,
    HashRing,
    JumpHash,
    KetamaRing,
    MaglevHash,
    MultiProbeHash,
    Node,
    RendezvousHash,
    placement_from_bytes,
)
from tests.support import variants

KEY_COUNT = 100_000
KEYS = [f"key-{index}" for index in range(KEY_COUNT)]


@pytest.mark.parametrize(
    ("key", "n", "bucket"),
    [
        (1, 1, 0),
        (42, 57, 43),
        (0xDEAD10CC, 1, 0),
        (0xDEAD10CC, 666, 361),
        (256, 1024, 520),
        (10863919174838991, 11, 6),
        (2016238256797177309, 11, 3),
        (16045690984833335023, 255, 237),
    ],
)
def test_jump_gives_the_published_buckets(key: int, n: int, bucket: int) -> None:
    assert JumpHash.hash(key, n) == bucket
    assert JumpHash(n).bucket_u64(key) == bucket


@pytest.mark.long
def test_ketama_places_as_libketama_does() -> None:
    ring = KetamaRing(nodes=[f"server{index}" for index in range(10)])

    counts = Counter(ring.get_many([f"foo{index}" for index in range(100_000)]))
    points = ring.virtual_nodes()

    assert [counts[f"server{index}"] for index in range(10)] == [
        9478, 9029, 10863, 10011, 9734, 9444, 10756, 10021, 10762, 9902,
    ]  # fmt: skip
    assert len(points) == 1600
    assert [(point.position, point.node) for point in points[:3]] == [
        (3089012, "server9"),
        (4330175, "server7"),
        (9050582, "server5"),
    ]


def test_ketama_weighs_as_libketama_does() -> None:
    ring = KetamaRing(nodes=[Node("127.0.0.1:11211", 600), Node("127.0.0.1:11212", 400)])

    counts = Counter(point.node for point in ring.virtual_nodes())

    assert counts == {"127.0.0.1:11211": 192, "127.0.0.1:11212": 128}
    assert ring.key_position("test") == 3446378249


# --- gates: balance and movement ------------------------------------------------------------------------------------


def peak(counts: Counter[str], node_count: int) -> float:
    return max(counts.values()) / (counts.total() / node_count)


@variants.quick("3-1.25")
@pytest.mark.parametrize(("node_count", "limit"), [(3, 1.25), (5, 1.25), (10, 1.25), (20, 1.25), (100, 1.30)])
def test_ring_with_150_vnodes_has_bounded_peak_load(node_count: int, limit: float) -> None:
    """The original's ring, with an unfinished hash, had 1.30 to 1.49 with 3 to 20 nodes, and 2.09 with 100."""
    ring = HashRing(nodes=[f"node-{index}" for index in range(node_count)])

    assert peak(Counter(ring.get_many(KEYS)), node_count) <= limit
    assert ring.stats().max_over_mean <= limit


@pytest.mark.long
@pytest.mark.parametrize(("node_count", "limit"), [(3, 1.08), (5, 1.08), (10, 1.08), (20, 1.08)])
def test_rendezvous_distributes_keys_evenly(node_count: int, limit: float) -> None:
    """The original's had 4.99 with 10 nodes and 5.58 with 20, and left others with 0.04 of their share."""
    counts = Counter(RendezvousHash(nodes=[f"node-{i}" for i in range(node_count)]).get_many(KEYS[:40_000]))

    assert peak(counts, node_count) <= limit
    assert min(counts.values()) / (counts.total() / node_count) >= 0.92


@pytest.mark.long
@pytest.mark.parametrize(
    ("make", "limit"),
    [(lambda: JumpHash(10), 1.03), (lambda: MaglevHash(nodes=[f"n{i}" for i in range(10)]), 1.03),
     (lambda: AnchorHash(64, nodes=[f"n{i}" for i in range(10)]), 1.04),
     (lambda: MultiProbeHash(nodes=[f"n{i}" for i in range(10)]), 1.15),
     (lambda: BoundedLoad(nodes=[f"n{i}" for i in range(10)]), 1.27)],
    ids=["jump", "maglev", "anchor", "multi_probe", "bounded_load"],
)  # fmt: skip
def test_other_algorithms_have_bounded_peak_load(make, limit) -> None:
    assert peak(Counter(make().get_many(KEYS)), 10) <= limit


@pytest.mark.long
def test_maglev_shares_are_equal_within_one_percent() -> None:
    stats = MaglevHash(nodes=[f"n{index}" for index in range(100)]).stats()

    assert stats.max_over_mean < 1.01
    assert stats.min_over_mean > 0.99


@pytest.mark.long
@pytest.mark.parametrize(
    ("algorithm", "over_ideal"),
    [("ring", 1.3), ("rendezvous", 1.05), ("jump", 1.05), ("anchor", 1.05), ("maglev", 1.10), ("bounded_load", 1.5)],
)
def test_adding_a_node_moves_close_to_the_minimum_of_keys(algorithm: str, over_ideal: float) -> None:
    placement = ALGORITHMS[algorithm](nodes=[f"node-{index}" for index in range(10)])  # type: ignore[call-arg]
    before = placement.get_many(KEYS)
    placement.add_node("node-10")

    moved = [(was, now) for was, now in zip(before, placement.get_many(KEYS)) if was != now]

    assert len(moved) / KEY_COUNT <= over_ideal / 11
    if algorithm not in ("maglev", "bounded_load"):
        assert {now for _, now in moved} == {"node-10"}, "a key moved between two nodes that stayed"


@pytest.mark.long
def test_raising_rendezvous_weight_moves_keys_only_to_that_node() -> None:
    nodes = [Node(f"n{index}", weight=2.0) for index in range(5)]
    placement = RendezvousHash(nodes=nodes)
    before = placement.get_many(KEYS)
    placement.set_weight("n0", 3.0)

    after = placement.get_many(KEYS)
    moved = sum(was != now for was, now in zip(before, after))

    assert after.count("n0") / KEY_COUNT == pytest.approx(3 / 11, rel=0.02)
    # From 2/10 to 3/11 of all keys.
    assert moved / KEY_COUNT == pytest.approx(3 / 11 - 2 / 10, rel=0.1)
    assert all(now in (was, "n0") for was, now in zip(before, after))


@pytest.mark.long
def test_anchor_hash_restores_placement_when_nodes_are_re_added() -> None:
    anchor = AnchorHash(64, nodes=[f"n{index}" for index in range(20)])
    before = anchor.get_many(KEYS)
    for id in ("n3", "n11", "n0"):
        anchor.remove_node(id)
    without = anchor.get_many(KEYS)
    # Each comes back into the bucket that was given up last.
    for id in ("n0", "n11", "n3"):
        anchor.add_node(id)

    assert anchor.get_many(KEYS) == before
    assert all(was == now for was, now in zip(before, without) if was not in ("n3", "n11", "n0"))


def test_bounded_load_update_moves_fewer_keys_than_rebuild() -> None:
    """With tight caps, starting anew would move partitions between nodes that stay."""
    nodes = [f"node-{index}" for index in range(10)]
    bounded = BoundedLoad(load_factor=1.05, vnodes=20, nodes=nodes)
    fresh = BoundedLoad(load_factor=1.05, vnodes=20, nodes=[*nodes, "node-10"])
    grown = bounded.copy()
    grown.add_node("node-10")

    assert bounded.diff(grown).moved_fraction < bounded.diff(fresh).moved_fraction
    assert max(grown.load().values()) <= 26  # ceil(1.05 * 271 / 11)


# --- the original's mistakes ----------------------------------------------------------------------------------------


def test_ring_rejects_zero_virtual_nodes() -> None:
    with pytest.raises(InvalidCount, match="vnodes = 0"):
        HashRing(0)


def test_jump_hash_rejects_zero_buckets() -> None:
    with pytest.raises(InvalidCount, match="buckets = 0"):
        JumpHash(0)


def test_jump_is_even_over_five_buckets() -> None:
    counts = Counter(JumpHash(5).bucket_many([f"key{index}" for index in range(1_000)]))

    assert set(counts) == set(range(5))
    assert all(100 <= count <= 300 for count in counts.values())


def test_ring_spreads_keys_evenly_over_three_nodes() -> None:
    ring = HashRing(150, nodes=["node1", "node2", "node3"])
    counts = Counter(ring.get_many([f"key{index}" for index in range(1_000)]))

    assert all(200 <= count <= 500 for count in counts.values()), counts


# --- bytes ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("algorithm", sorted(ALGORITHMS))
def test_from_bytes_detects_corruption_and_truncation(algorithm: str) -> None:
    encoded = ALGORITHMS[algorithm](nodes=["n1", "n2"]).to_bytes()  # type: ignore[call-arg]

    for at in range(0, len(encoded), max(1, len(encoded) // 60)):
        damaged = bytearray(encoded)
        damaged[at] ^= 0x10
        with pytest.raises((CorruptPlacement, IncompatibleVersion)):
            placement_from_bytes(bytes(damaged))
    for length in {0, 3, 4, 5, 12, len(encoded) - 1}:
        with pytest.raises(CorruptPlacement):
            placement_from_bytes(encoded[:length])


@pytest.mark.parametrize("kind", [AnchorHash, BoundedLoad])
def test_from_bytes_rejects_a_history_of_the_wrong_type(kind, monkeypatch) -> None:
    monkeypatch.setattr(kind, "_history_to_list", lambda placement, history: [None])
    encoded = kind(nodes=["n1"]).to_bytes()

    with pytest.raises(CorruptPlacement, match="don't describe"):
        placement_from_bytes(encoded)


def test_from_bytes_rejects_newer_version() -> None:
    encoded = HashRing(nodes=["n1"]).to_bytes()
    newer = encoded[:4] + bytes([9]) + encoded[5:]

    with pytest.raises(IncompatibleVersion, match=r"version 9.*version 1"):
        placement_from_bytes(newer)


def test_bytes_of_another_algorithm_are_refused() -> None:
    with pytest.raises(CorruptPlacement, match="'ring' placement, not 'jump'"):
        JumpHash.from_bytes(HashRing(nodes=["n1"]).to_bytes())
    with pytest.raises(CorruptPlacement, match="not int"):
        placement_from_bytes(7)  # type: ignore[arg-type]


@pytest.mark.filterwarnings("ignore:hash function .* 64-bit")
def test_from_bytes_requires_custom_hash_function_to_be_supplied() -> None:
    own = HashFunction("own", lambda key: len(key) << 58)
    encoded = HashRing(nodes=["n1", "n2"], hash_function=own).to_bytes()

    with pytest.raises(UnknownHashFunction, match="own"):
        placement_from_bytes(encoded)
    assert placement_from_bytes(encoded, hash_functions=[own]).get_node("abc") in {"n1", "n2"}


def test_version_1_bytes_still_decode_to_same_placement() -> None:
    """Written by the first release; a change that can't read them, or places a key elsewhere, breaks every cluster."""
    for algorithm, (encoded, node) in VERSION_1.items():
        placement = placement_from_bytes(bytes.fromhex(encoded))

        assert placement.algorithm == algorithm
        assert placement.get_node("user:123") == node
        assert placement.to_bytes().hex() == encoded


def test_bytes_of_a_subclass_end_with_its_name() -> None:
    class Folded(HashRing):
        def get_node(self, key):
            return super().get_node(key.casefold())

    encoded = bytes.fromhex(VERSION_1_SUBCLASS)

    assert Folded.from_bytes(encoded).get_node("USER:123") == HashRing(8, nodes=["n1", "n2"]).get_node("user:123")
    assert Folded(8, nodes=["n1", "n2"]).to_bytes() == encoded


VERSION_1_SUBCLASS = (
    "414547500196a472696e67a7787868335f36349192a6766e6f646573089293a26e31cb3ff00000000000009093a26e32"
    "cb3ff00000000000009090a6466f6c64656480ab36a4a7bb677b"
)
VERSION_1: dict[str, tuple[str, str]] = {
    "ring": (
        "414547500195a472696e67a7787868335f36349192a6766e6f646573089393a26e32cb40000000000000009192a47a6f"
        "6e65a16193a26e33cb3ff00000000000009093a26e34cb3ff00000000000009090367b52ff940acb6b",
        "n2",
    ),
    "ketama": (
        "414547500195a66b6574616d61aa6b6574616d615f6d6435909393a26e32cb40000000000000009192a47a6f6e65a161"
        "93a26e33cb3ff00000000000009093a26e34cb3ff00000000000009090af54bc16861e80e9",
        "n4",
    ),
    "jump": (
        "414547500195a46a756d70a7787868335f3634909393a26e31cb3ff00000000000009093a26e32cb3ff0000000000000"
        "9192a47a6f6e65a16193a26e33cb3ff000000000000090900c3aaadea4207570",
        "n3",
    ),
    "rendezvous": (
        "414547500195aa72656e64657a766f7573a7787868335f3634909393a26e32cb40000000000000009192a47a6f6e65a1"
        "6193a26e33cb3ff00000000000009093a26e34cb3ff00000000000009090e77710a38eac0af3",
        "n2",
    ),
    "maglev": (
        "414547500195a66d61676c6576a7787868335f36349192aa7461626c655f73697a65cd01f79393a26e32cb4000000000"
        "0000009192a47a6f6e65a16193a26e33cb3ff00000000000009093a26e34cb3ff0000000000000909065c9fd13c42d11"
        "32",
        "n3",
    ),
    "anchor": (
        "414547500195a6616e63686f72a7787868335f36349192a86361706163697479089393a26e32cb3ff000000000000091"
        "92a47a6f6e65a16193a26e33cb3ff00000000000009093a26e34cb3ff000000000000090929392a26e320192a26e3302"
        "92a26e34009507060504030eb47329e1fe7738",
        "n3",
    ),
    "multi_probe": (
        "414547500195ab6d756c74695f70726f6265a7787868335f36349192a670726f626573159393a26e32cb3ff000000000"
        "00009192a47a6f6e65a16193a26e33cb3ff00000000000009093a26e34cb3ff0000000000000909033f42d2f85ce130c",
        "n3",
    ),
    "bounded_load": (
        "414547500195ac626f756e6465645f6c6f6164a7787868335f36349392ab6c6f61645f666163746f72cb3ff400000000"
        "000092aa706172746974696f6e730b92a6766e6f646573089393a26e32cb40000000000000009192a47a6f6e65a16193"
        "a26e33cb3ff00000000000009093a26e34cb3ff0000000000000909ba26e32a26e34a26e32a26e32a26e32a26e34a26e"
        "34a26e32a26e33a26e33a26e328b486c1c9aa0a1c1",
        "n3",
    ),
}
