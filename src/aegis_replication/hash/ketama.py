"""The ring of libketama and memcached clients: MD5, 32-bit positions and 160 virtual nodes per average server."""

import hashlib
import struct
from array import array
from collections.abc import Iterable, Iterator, Mapping
from math import floor
from typing import Any, Self

from aegis_replication.errors import CorruptPlacement
from aegis_replication.hash.functions import HashFunction
from aegis_replication.hash.model import Node, Nodes
from aegis_replication.hash.ring import PointRing, check_point_name

# Each MD5 gives four points.
_HASHES_PER_NODE = 40.0
_DIGEST_POINTS_STRUCT = struct.Struct("<4I")


class KetamaRing(PointRing):
    """A ring that is compatible with libketama, for sharing memcached servers with other clients.

    A node's number of virtual nodes depends on all weights. With unequal weights, a membership change therefore moves
    slightly more keys than the minimum. The hash is MD5, which doesn't protect against adversarial keys.
    """

    __slots__ = ()

    algorithm = "ketama"
    accepts_weights = True
    position_bits = 32

    def __init__(self, *, nodes: Nodes = ()) -> None:
        super().__init__(nodes, KETAMA_MD5)

    def _check_nodes(self, nodes: Mapping[str, Node], changed: Iterable[Node]) -> None:
        for node in changed:
            check_point_name(node)

    def _points_of(self, nodes: dict[str, Node]) -> Iterator[tuple[int, str, int]]:
        total = sum(node.weight for node in nodes.values())
        for node in nodes.values():
            name = node.id.encode()
            # In libketama the fraction is a C float, and so is what goes into floorf.
            fraction = _float32(node.weight / total)
            hash_count = floor(_float32(fraction * _HASHES_PER_NODE * len(nodes)))
            # libketama leaves out a server lighter than a fortieth of the average; a node here always has a point.
            for index in range(max(1, hash_count)):
                digest = hashlib.md5(b"%b-%d" % (name, index), usedforsecurity=False).digest()
                for part, point in enumerate(_DIGEST_POINTS_STRUCT.unpack(digest)):
                    yield point, node.id, 4 * index + part

    @classmethod
    def _resolve_hash_function(cls, name: str, known: Iterable[HashFunction]) -> HashFunction:
        if name != KETAMA_MD5.name:
            raise CorruptPlacement(f"a ketama ring hashes with {KETAMA_MD5.name}, but these bytes specify {name!r}")
        return KETAMA_MD5

    @classmethod
    def _from_parameters(cls, parameters: dict[str, Any], function: HashFunction) -> Self:
        return cls(**parameters)


def _float32(value: float) -> float:
    return array("f", [value])[0]


def _ketama_md5(key: bytes) -> int:
    return int.from_bytes(hashlib.md5(key, usedforsecurity=False).digest()[:4], "little")


KETAMA_MD5 = HashFunction("ketama_md5", _ketama_md5)
