"""Mutants: known bugs that are patched into the production code and that simulated runs must detect."""

from importlib import import_module
from pkgutil import iter_modules

from aegis_replication.errors import InvalidArgument
from aegis_replication.simulation.mutants.mutant import Mutant

__all__ = ["MUTANTS", "Mutant", "find"]

# Every module except `mutant` declares its mutants in a `MutantGroup` named `bugs`.
_MODULES = [import_module(f"{__name__}.{module.name}") for module in iter_modules(__path__) if module.name != "mutant"]
MUTANTS: tuple[Mutant, ...] = tuple(mutant for module in _MODULES for mutant in module.bugs.mutants)


def find(name: str) -> Mutant:
    """Return the mutant called `name`. Raises InvalidArgument, listing all names, if there is none."""
    for mutant in MUTANTS:
        if mutant.name == name:
            return mutant
    raise InvalidArgument(f"there is no mutant {name!r}: choose one of {', '.join(each.name for each in MUTANTS)}")
