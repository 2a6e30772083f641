"""Chooses the kind of each group, and puts a node together from the parts of that kind.

Reading order:

1. `machines`: the assembly of a machine from what a program gives, and the choice of its services.
2. `options`, `sharded_groups`: opening and deleting replicas according to the catalog.
3. `requests`: the check of a request against the shard map, before a replica gets it.
4. `resolver`: the steps that shard leaders take for each other, for abandoned transactions and bypassed indexes.

Invariants:

- No other package of the core imports this one.
"""
