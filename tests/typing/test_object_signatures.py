"""The stub of CRDT handles declares exactly the methods and parameters that the nodes accept."""

import ast
import inspect
import re
from pathlib import Path

from aegis_replication._client.objects import signatures
from aegis_replication._core.objects.methods import MUTATING_METHODS, QUERY_METHODS, is_query
from aegis_replication.crdt import KINDS

STUB = Path(signatures.__file__).with_suffix(".pyi").read_text(encoding="utf-8")


def declared() -> dict[tuple[str, str], list[str]]:
    """Return the parameters of each type's methods in the stub."""
    sets = re.search(r"_Set: TypeAlias = (.*)", STUB)[1]
    found = {}
    for method in ast.walk(ast.parse(STUB)):
        if isinstance(method, ast.AsyncFunctionDef):
            self, *positional = method.args.args
            names = [each.arg for each in (*positional, method.args.vararg, *method.args.kwonlyargs) if each]
            names += ["context"] if "_CausalOptions" in ast.unparse(method.args.kwarg) else []
            owners = ast.unparse(self.annotation.slice).replace("_Set", sets) if self.annotation else "Replica"
            for kind in MUTATING_METHODS:
                if {base.__name__ for base in KINDS[kind].__mro__} & {*owners.split(" | ")}:
                    found[kind, method.name] = names
    return found


def accepted() -> dict[tuple[str, str], list[str]]:
    """Return the parameters of the methods that clients may call on each type. `value` is the handle's own."""
    found = {}
    for kind, changes in MUTATING_METHODS.items():
        for name in (*changes, *(query for query in QUERY_METHODS if is_query(kind, query) and query != "value")):
            method = getattr(KINDS[kind], QUERY_METHODS.get(name, name))
            found[kind, name] = [*inspect.signature(getattr(method, "fget", method)).parameters][1:]
    return found


def test_stub_matches_the_crdt_method_signatures() -> None:
    assert declared() == accepted()
