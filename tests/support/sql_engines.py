"""The modules of the SQL examples on storage engines, and an engine with the calls that a node makes."""

import sys
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest.mock import patch

from aegis_replication import CommandFailed

with patch.object(sys, "path", [*sys.path, str(Path(__file__).parents[2] / "examples")]):
    sandbox, example, sharded = map(import_module, ("sql_sandbox", "sql_engine", "sharded_sql_engine"))

Execute, Select, SqlEngine, Transaction = example.Execute, example.Select, example.SqlEngine, example.Transaction


class Database(SqlEngine):
    """An open engine. A text stands for a statement among commands, and for a failure among results."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(exist_ok=True)
        self.open(directory)

    def apply(self, command: Any) -> Any:
        command = Execute(command) if isinstance(command, str) else command
        try:
            return self.execute(command) if isinstance(command, Execute) else self.transaction(command)
        except CommandFailed as error:
            return str(error)

    def batch(self, *commands: Any) -> list[Any]:
        self.begin()
        results = [*map(self.apply, commands)]
        self.commit()
        return results

    def given(self, *commands: Any) -> None:
        assert [result for result in self.batch(*commands) if isinstance(result, str)] == []

    def rows(self, sql: str) -> Any:
        return self.select(Select(sql))

    def restart(self) -> None:
        self.close()
        self.open(self.path.parent)
