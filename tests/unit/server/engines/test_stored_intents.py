"""An engine's unresolved transactions are stored with the batch that changes them."""

from contextlib import closing

from msgspec.msgpack import encode

import aegis_replication as aegis
from aegis_replication._core.transactions.commands import Prepare
from aegis_replication._server.engines.adapter import engine_machine
from aegis_replication.log import Kind, make_entry
from tests.support.engine_steps import TriedSqlite, decided_by, part


def test_prepared_transaction_survives_a_restart(tmp_path):
    info, prepare = aegis.ReplicaInfo(tmp_path, "n1"), Prepare(decided_by(9), part())
    with closing(engine_machine(TriedSqlite(), info, int)) as machine:
        machine.open()
        payload = machine.join([machine.own.unwrap(encode((b"", 0, 0, prepare)))])
        machine.apply_batch([make_entry(1, 1, 1, Kind.COMMANDS, payload, count=1, stamp=1 << 16)], machine.apply)

    with closing(engine_machine(TriedSqlite(), info, int)) as restarted:
        restarted.open()

        assert list(restarted.own.published.prepared) == [prepare.transaction]
