"""Engines with a trial, and the single steps of their transactions, which a test sends in place of a coordinator."""

from contextlib import contextmanager

from aegis_replication._client.own_calls import own_call
from aegis_replication._core.protocol import wire
from aegis_replication._core.transactions.commands import transaction_id
from aegis_replication.state_machine.commands import SESSION_BYTES, Batch, encode_command
from tests.support.storage_engines import Add, SqliteTally, Tally

SESSION = bytes(SESSION_BYTES)


class TriedTally(Tally):
    @contextmanager
    def trial(self):
        before = self.total
        yield
        self.total = before


class TriedSqlite(SqliteTally):
    @contextmanager
    def trial(self):
        self.db.execute("savepoint trial")
        yield
        self.db.execute("rollback to trial")
        self.db.execute("release trial")


def part(*commands):
    return Batch(tuple(map(own_call, commands or [Add()])))


def decided_by(primary, sequence=1):
    return transaction_id(primary, SESSION, sequence)


async def shards_of(db):
    await db.shard_of("")  # makes the routers that `send` uses
    return sorted(each.id for each in await db.shard_map())


async def send(db, shard, step, timeout=30):
    return await db._dispatcher.key_router.groups[shard].write(step, None, timeout)


def send_in_session(db, shard, sequence, body, session=SESSION, timeout=30):
    """Send a command at once, and return the future of its encoded result. It acknowledges no earlier result."""
    router = db._dispatcher.key_router.groups[shard].router
    call = router.new_call(wire.COMMAND, body, encode_command(session, sequence, min(sequence, 1), body), timeout)
    router.send(call)
    return call.future
