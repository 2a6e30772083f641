"""The shard map: each key has one shard, and each shard its nodes."""

from random import Random

import pytest

from aegis_replication.errors import InvalidArgument, InvalidBoundary, InvalidKey
from aegis_replication.shard import Route, Shard, ShardMap, place

NODES = ("n1", "n2", "n3")


def test_a_new_map_spreads_replicas_and_leaders_evenly() -> None:
    shards = place("hash", 16, NODES)

    leaders = [shard.voters[0] for shard in shards]
    assert len(shards) == 16
    assert sorted(leaders.count(node) for node in NODES) == [5, 5, 6]
    assert all(sorted(shard.voters) == list(NODES) for shard in shards)


def test_keys_are_spread_evenly() -> None:
    shards = place("hash", 16, NODES)

    found = [shards.shard_for_key(f"user:{number}").id for number in range(16_000)]

    assert {found.count(shard.id) // 100 for shard in shards} <= {8, 9, 10, 11}


def test_key_tokens_are_stable_across_releases() -> None:
    """Tokens are in stored data."""
    tokens = [place("hash", 1, NODES).token(key).hex() for key in ("a", "{user7}/name")]

    assert tokens == ["e6c632b61e964e1f61", "9868e62998f87bbc7b75736572377d2f6e616d65"]


def test_keys_with_one_hash_tag_are_in_one_shard() -> None:
    shards = place("hash", 64, NODES)

    assert len({shards.shard_for_key(f"{{user7}}/{field}").id for field in range(100)}) == 1


def test_range_scan_selects_only_overlapping_shards() -> None:
    shards = ShardMap("range", [Shard(2, b"", b"g"), Shard(3, b"g", b"p"), Shard(4, b"p")])

    assert [shard.id for shard in shards.shards_for_range("h", "p")] == [3]
    assert [shard.id for shard in shards.shards_for_range("h", "p\0")] == [3, 4]
    assert [shard.id for shard in shards.shards_for_range(end="b")] == [2]
    assert shards.shards_for_range("h", "h") == ()
    assert [shard.id for shard in place("hash", 3, NODES).shards_for_range("h", "p")] == [2, 3, 4]


def test_writes_route_to_leader_and_reads_to_nearest_node() -> None:
    shards = ShardMap("range", [Shard(2, b"", b"g", voters=NODES), Shard(3, b"g", voters=("n4", "n5", "n6"))])

    assert shards.route_write("a") == Route(2, NODES)
    assert shards.route_read("a", near="n3") == Route(2, ("n3", "n1", "n2"))
    assert shards.route_read("a", near="n9") == Route(2, NODES)
    assert [route.nodes[0] for route in shards.route_range("a", "z", near="n6")] == ["n1", "n6"]


def test_with_newer_replaces_only_shards_of_older_generation() -> None:
    shards = ShardMap("range", [Shard(2, b"", b"g", 4), Shard(3, b"g", None, 4)])
    split = [Shard(3, b"g", b"p", 5), Shard(9, b"p", None, 5)]

    newer = shards.with_newer(split)

    assert [shard.id for shard in newer] == [2, 3, 9]
    assert newer.with_newer([Shard(3, b"g", None, 4)]) == newer, "an older row says nothing new"
    with pytest.raises(InvalidBoundary, match="must have no end"):
        shards.with_newer(split[:1])


@pytest.mark.parametrize(
    ("make", "error", "message"),
    [
        (lambda: ShardMap("modulo", [Shard(2)]), InvalidArgument, "give one of 'hash', 'range'"),  # type: ignore[arg-type]
        (lambda: ShardMap("hash", []), InvalidBoundary, "no ranges"),
        (lambda: ShardMap("hash", [Shard(2, b"", b"g"), Shard(2, b"g")]), InvalidArgument, "same id"),
        (lambda: ShardMap("hash", [Shard(2, b"", b"h"), Shard(3, b"g")]), InvalidBoundary, "overlap"),
        (
            lambda: place("hash", 16, NODES, factor=5),
            InvalidArgument,
            "5 replicas of each shard need 5 nodes, but there are 3",
        ),
        (lambda: place("hash", 16, NODES, factor=0), InvalidArgument, "at least one replica"),
        (lambda: place("hash", 16, NODES).token(7), InvalidKey, "give text or bytes"),  # type: ignore[arg-type]
    ],
)
def test_invalid_shard_maps_are_rejected(make, error, message) -> None:
    with pytest.raises(error, match=message):
        make()


@pytest.mark.parametrize("strategy", ["hash", "range"])
def test_every_key_has_exactly_one_shard(strategy) -> None:
    random = Random(5)
    cuts = sorted({random.randbytes(3) for _ in range(50)})
    ends = [*cuts, None]
    shards = ShardMap(strategy, [Shard(2 + n, start, ends[n]) for n, start in enumerate([b"", *cuts])])

    for _ in range(2_000):
        key = random.randbytes(random.randrange(1, 6))
        token = shards.token(key)
        holding = [shard for shard in shards if shard.start <= token and (shard.end is None or token < shard.end)]
        assert holding == [shards.shard_for_key(key)], key
