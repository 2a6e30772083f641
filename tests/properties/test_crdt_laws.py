"""Tests that every CRDT, including nested ones, satisfies the laws of a delta-state lattice."""

import pytest
from hypothesis import example, given

from tests.properties.crdt_histories import LIVES, Step, steps
from tests.properties.crdt_laws import LAWS
from tests.support.variants import long, quick

MIXED_MAPS = [name for name in LIVES if name.startswith("ORMap of ")]

# Histories on which a type once broke a law: tried before any other.
ONCE_BROKEN: dict[str, list[list[Step]]] = {
    # A remove is collected at a; a's next add knows nothing of it any more, and c still holds it when that add comes.
    "RWSet": [
        [(0, 0, 0, 1, 0), (9, 0, 0, 0, 0), (9, 0, 0, 0, 0), (9, 0, 0, 0, 0), (0, 0, 0, 0, 0), (6, 2, 0, 0, 1)],
    ],
}


@quick("MinRegister", "Text")
@pytest.mark.parametrize("name", [*(name for name in LIVES if name not in MIXED_MAPS), *long(*MIXED_MAPS)])
def test_crdt_satisfies_lattice_laws(name: str) -> None:
    """All laws check the same histories, because generating one costs as much as checking it."""

    @given(taken=steps)
    def keeps(taken: list[Step]) -> None:
        for law in LAWS:
            law(LIVES[name], taken)

    for taken in ONCE_BROKEN.get(name, []):
        keeps = example(taken=taken)(keeps)
    keeps()
