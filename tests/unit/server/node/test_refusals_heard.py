"""A node reports which peers refuse it, and passes refusals of its data directory to the engine."""

import pytest

import aegis_replication as aegis
from aegis_replication._core.protocol import wire
from aegis_replication._core.replica.events import PeerRefused
from tests.support import variants

SENTENCE = "another process runs as n1: two on copies of one directory lose writes. Stop one, and empty its directory"


@variants.quick("1-text1-True")
@pytest.mark.parametrize(
    ("code", "text", "counts"),
    [
        (wire.REFUSED_AS_SECOND, "in other words", False),
        (wire.REFUSED_FOR_GOOD, f"a directory called {SENTENCE}", True),
        (wire.REFUSED_UNTOLD, "n1 is known with another data directory", True),
    ],
)
async def test_only_refusals_of_the_data_directory_reach_the_engine(code: int, text: str, counts: bool) -> None:
    """A refused initial voter may have lost its directory and must not vote; one that restarted quickly may vote."""
    async with aegis.open() as db:
        node = db.node
        told: list[object] = []
        node._driver.turn.from_peers = told  # type: ignore[assignment]

        node.on_peer_refused(wire.Hello("peer", 2, 2, node="n2", refusal=text, refusal_code=code))

        assert [type(event) for event in told] == [PeerRefused] * counts
        assert node.status()["refused_by"] == {"n2": text}
