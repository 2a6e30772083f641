"""The modules of the SQL examples on storage engines, and a replica that runs their requests without a node."""

import sys
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest.mock import patch

from aegis_replication import CommandFailed, ReplicaInfo
from aegis_replication._tools.engine_check.driver import Driver

with patch.object(sys, "path", [*sys.path, str(Path(__file__).parents[2] / "examples")]):
    example, sharded = map(import_module, ("sql_engine", "sharded_sql_engine"))

Execute, Select, SqlEngine, Transaction = example.Execute, example.Select, example.SqlEngine, example.Transaction


class MoreTables(sharded.TenantsEngine):
    """The sharded example with the further tables that tests create."""

    shard_by = {"accounts": "tenant", "lists": "tenant"}  # noqa: RUF012
    local_tables = ("ledger", "blobs")


MORE_TABLES = f"{__file__}:MoreTables"


class Database(Driver):
    """An open replica. A text stands for a statement among commands, and for a failure among results."""

    def __init__(self, directory: Path, kind: Any = SqlEngine) -> None:
        engine = kind()
        engine.replica = ReplicaInfo(directory, "n1", strategy="range")
        super().__init__(engine)
        directory.mkdir(exist_ok=True)
        self.open(directory)

    def batch(self, *commands: Any) -> list[Any]:
        outcomes = self.begin(0, [Execute(each) if isinstance(each, str) else each for each in commands])
        self.engine.commit()
        return [value if verb == "returns" else str(CommandFailed(*value)) for verb, value in outcomes]

    def given(self, *commands: Any) -> None:
        assert [result for result in self.batch(*commands) if isinstance(result, str)] == []

    def rows(self, sql: str, *parameters: Any) -> Any:
        return self.engine.select(Select(sql, parameters))
