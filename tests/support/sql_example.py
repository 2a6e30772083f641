"""The modules examples/replicated_sql.py and sharded_sql.py, and the options with which a node runs their machines."""

import sys
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from typing import Any
from unittest.mock import patch

PATH = Path(__file__).parents[2] / "examples" / "replicated_sql.py"
SHARDED_PATH = PATH.with_name("sharded_sql.py")
OPTIONS = ("--state-machine", f"{PATH}:sql")
SHARDED_OPTIONS = ("--state-machine", f"{SHARDED_PATH}:tenants")


def _load(path: Path) -> Any:
    spec = spec_from_file_location(path.stem, path)
    assert spec is not None
    assert spec.loader is not None
    with patch.object(sys, "path", [*sys.path]):  # or the examples could shadow modules of other tests
        spec.loader.exec_module(module := module_from_spec(spec))
    return module


example, sharded = _load(PATH), _load(SHARDED_PATH)

Execute, Transaction = example.Execute, example.Transaction
