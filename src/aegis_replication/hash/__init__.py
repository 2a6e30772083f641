"""Consistent hashing: eight algorithms that implement the `Placement` protocol. See docs/reference/hash.md.

Names are imported at their first use, because a client needs few of them. `__init__.pyi` lists them for type checkers.
"""

from aegis_replication._base.lazy import lazy_names

_HOMES = {
    "Placement": "hash.model",
    "HashRing": "hash.ring",
    "KetamaRing": "hash.ketama",
    "JumpHash": "hash.jump",
    "RendezvousHash": "hash.rendezvous",
    "MaglevHash": "hash.maglev",
    "AnchorHash": "hash.anchor",
    "MultiProbeHash": "hash.multi_probe",
    "BoundedLoad": "hash.bounded_load",
    "placement_from_bytes": "hash.registry",
    "ALGORITHMS": "hash.registry",
    "Node": "hash.model",
    "Replicas": "hash.model",
    "Unmet": "hash.model",
    "MovementPlan": "hash.model",
    "Move": "hash.model",
    "PositionRange": "hash.model",
    "PlacementStats": "hash.model",
    "NodeShare": "hash.model",
    "Explanation": "hash.model",
    "VirtualNode": "hash.ring",
    "HashFunction": "hash.functions",
    "HASH_FUNCTIONS": "hash.functions",
    "Key": "hash.functions",
    "ConsistentHash": "hash.model:Placement",
    "Maglev": "hash.maglev:MaglevHash",
    "MultiProbe": "hash.multi_probe:MultiProbeHash",
    "Rendezvous": "hash.rendezvous:RendezvousHash",
}

__all__ = [*_HOMES]
__getattr__, __dir__ = lazy_names(__name__, _HOMES)
