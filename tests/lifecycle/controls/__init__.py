"""The controls, by name. Each switches off a part of the product, which one invariant has to notice."""

from tests.lifecycle.controls import cluster, coordination, objects, programs, transactions

CONTROLS = cluster.CONTROLS | programs.CONTROLS | transactions.CONTROLS | objects.CONTROLS | coordination.CONTROLS
