"""Mutants of the client's protocol for marked records, each of which lets a moving unique value seem free."""

import inspect
import textwrap
from typing import Any

from aegis_replication._client.collections.indexes.layout import StoredIndex
from aegis_replication._client.collections.indexes.lookups import Lookups
from aegis_replication._client.collections.indexes.writes import _RecordWrite
from tests.support.index_mutants import Patch

MUTANTS = {  # a method, a part of its source, and the replacement
    "a unique write ignores later marks": (_RecordWrite, "_take", "self._uses[index].depend_on", ""),
    "a lookup in a transaction ignores later marks": (Lookups, "_read_in_transaction", "use.depend_on", ""),
    "a live lookup accepts any miss": (Lookups, "_read_with_marks", "found[1] == 1", "found[1] <= 1"),
    "a live lookup accepts a miss despite newer marks": (Lookups, "_read_with_marks", "not has_newer and ", ""),
    "the records of one seal serve for any status": (StoredIndex, "may_lack", "status != sealed", "sealed is None"),
}


def patch_for(name: str) -> Patch:
    """Return the patch that installs a mutant."""
    owner, method, old, new = MUTANTS[name]
    function, defined = getattr(owner, method), dict[str, Any]()
    source = textwrap.dedent(inspect.getsource(function))
    assert source.count(old) == 1, f"{function.__qualname__} has changed: adapt the mutant {name!r}"
    exec(source.replace(old, new), function.__globals__, defined)
    return owner, method, defined[method]
