"""The scenario "ranges": transactions that scan, snapshots, and reservations whose owners die."""

from typing import Final

import msgspec

from aegis_replication._core.protocol import wire
from aegis_replication._core.transactions.reservations import ReservationStatus, Reserve
from aegis_replication.simulation.checkers.ranges import RangeModel
from aegis_replication.simulation.checkers.transactions import Items
from aegis_replication.simulation.shards.transaction_clients import _ACCOUNTS, BankClient, Script, check_sum
from aegis_replication.simulation.shards.transactions import TransactionRun
from aegis_replication.state_machine import commands
from aegis_replication.state_machine.coordination import AsOf
from aegis_replication.state_machine.message import Footprint

_RESERVE_NUMBER: Final = 2**60  # the number of a Reserve is this, plus 256 times its shard, plus its account's index


class RangeBankClient(BankClient):
    """A BankClient that also reads the accounts as a range."""

    def _next_script(self) -> Script:
        """Do one thing, drawn at random."""
        if self._random.random() < 0.1:
            self._abandon_reservation()
        scripts = (self._scan_and_transfer, self._audit_snapshot, super()._next_script, super()._next_script)
        yield from self._random.choice(scripts)()

    def _scan_and_transfer(self) -> Script:
        """Scan all accounts in small pages, and move one whole balance to another account."""
        kind = self._random.choice((commands.Range, commands.ReverseRange))
        requests = {shard.id: kind(*_ACCOUNTS, 2) for shard in self._ranges.shards_for_range(*_ACCOUNTS)}
        found: Items = {}
        operations: list[commands.Operation] = []
        while requests:
            if len(answers := (yield requests)) < len(requests):
                return
            for shard, (rows, cursor) in answers.items():
                asked = requests.pop(shard)
                span = asked.start, asked.end
                if cursor is not None:
                    span, rest = [(asked.start, cursor), (cursor, asked.end)][:: 1 if kind is commands.Range else -1]
                    requests[shard] = kind(*rest, 2)
                newest, model = max([row[2] for row in rows], default=0), self._model(shard)
                check = commands.CheckRange(shard, self._ranges[shard].generation, *span, len(rows), newest)
                operations.append(check)
                assert isinstance(model, RangeModel), f"shard {shard} has a {type(model).__name__}"
                model.seen[check] = {key: (value, version) for key, value, version in rows}
                found |= model.seen[check]
        payer, payee = self._random.sample(self.accounts, 2)
        total = sum(int(found[key][0]) for key in (payer, payee) if key in found)
        operations += [commands.Delete(payer), commands.Put(payee, b"%d" % total)]
        if (yield from self._commit(commands.batch(operations))):
            check_sum(found, "a committed scan")

    def _audit_snapshot(self) -> Script:
        """Take a snapshot, let others write, and add up all accounts as of the snapshot."""
        shards = self._ranges.shards_for_range(*_ACCOUNTS)
        marks = [commands.MarkRevision(each.id, each.generation, *_ACCOUNTS) for each in shards]
        if not (done := (yield from self._commit(commands.batch(marks)))):
            return
        yield self._random.uniform(0.0, 200.0)
        self._ranges = self.map or self._ranges
        requests = {
            part.id: AsOf(history_id, revision, commands.Range(*_ACCOUNTS))
            for shard, (history_id, revision) in zip(shards, done.results, strict=True)
            for part in self._ranges.shards_within(shard)
        }
        if len(answers := (yield requests)) == len(requests):
            self._cluster.faults["snapshot_summed"] += 1
            check_sum({row[0]: (row[1], row[2]) for _, (rows, _) in answers.values() for row in rows}, "a snapshot")

    def _abandon_reservation(self) -> None:
        """Reserve an account at whichever node leads its shard, and never release it."""
        self._cluster.faults["reservation_abandoned"] += 1
        key = self._random.choice(self.accounts)
        shard, body = self._shard_of(key), commands.encode_query(Reserve(self.index, 0, 500, Footprint((key,), (key,))))
        number = _RESERVE_NUMBER + 256 * shard + self.accounts.index(key)
        for node in self.nodes:
            self.send(self.site, node, wire.encode_request(wire.RESERVE, shard, number, body))

    def receive(self, packet: bytes) -> None:
        """Handle a reply. A value that comes with a grant may be outdated, but must have been committed."""
        number, status, body = wire.decode_reply(packet[4:])
        shard, index = divmod(number - _RESERVE_NUMBER, 256)
        if status == wire.OK and shard in self._cluster.watch.machines:
            for item in msgspec.msgpack.decode(body, type=ReservationStatus).values:
                self._cluster.faults["value_granted"] += 1
                key = self.accounts[index]
                self._model(shard).check_read([key], {key: (item.value, item.version)} if item else {}, 0)
        super().receive(packet)


class RangeRun(TransactionRun):
    """A TransactionRun with RangeBankClients."""

    counted = (*TransactionRun.counted, "snapshot_summed", "reservation_abandoned", "value_granted")
    teller, model = RangeBankClient, RangeModel
    upgrade_chance = 0.0
