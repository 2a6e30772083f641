"""The controls, by name. Each switches off a part of the product, which one invariant has to notice."""

from tests.lifecycle.controls import (
    cluster,
    coordination,
    damage,
    deploys,
    divergence,
    objects,
    programs,
    safe_defaults,
    slowness,
    tables,
    transactions,
)

CONTROLS = {
    name: control
    for module in (
        *(cluster, safe_defaults, divergence, damage, slowness, programs),
        *(transactions, deploys, tables, objects, coordination),
    )
    for name, control in module.CONTROLS.items()
}
