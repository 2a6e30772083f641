"""The module examples/replicated_sql.py, and the option with which a node process runs its machine."""

from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from typing import Any

PATH = Path(__file__).parents[2] / "examples" / "replicated_sql.py"
OPTIONS = ("--state-machine", f"{PATH}:sql")

_spec = spec_from_file_location("replicated_sql", PATH)
assert _spec is not None
assert _spec.loader is not None
example: Any = module_from_spec(_spec)
_spec.loader.exec_module(example)

Execute, Transaction = example.Execute, example.Transaction
