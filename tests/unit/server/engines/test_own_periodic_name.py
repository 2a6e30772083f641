"""An engine may use the name `periodic_commands` for something else."""

import pytest

from aegis_replication._server.storage_engines.declarations import checked_handlers, checked_periodic
from aegis_replication.storage_engine import Command, StorageEngine, handles


class Add(Command[None]): ...


class Plan(Command[None]): ...


@pytest.mark.parametrize("own", [["vacuum"], {"vacuum": 60}, handles(Plan)(lambda self, command: None)])
def test_a_member_that_names_no_request_is_ignored_with_a_warning(own, caplog):
    class Engine(StorageEngine):
        kind = "own"
        periodic_commands = own

        def open(self, directory): ...
        def close(self): ...
        def checkpoint(self, directory): ...

        @handles(Add)
        def add(self, command): ...

    assert Add in checked_handlers(Engine())
    assert checked_periodic(Engine()) == []
    assert "Engine.periodic_commands holds no command" in caplog.text
