"""A splittable engine whose requests declare their keys, and whose handlers don't check them."""

from aegis_replication.errors import CommandFailed
from aegis_replication.storage_engine import Command, Query, ShardKey, handles
from tests.support.splitting import DurableLedger


class Pay(Command[int], tag=11):
    name: ShardKey[str]


class Rename(Command[None], tag=12):
    old: ShardKey[str]
    new: ShardKey[str]


class PayMany(Command[list[str]], tag=13):
    """Add each amount, and return the names in the order in which they arrived."""

    amounts: dict[ShardKey[str], int]


class Look(Query[int], tag=14):
    name: ShardKey[str]
    at_least: int = 0


class LookMany(Query[dict[str, int]], tag=15):
    names: list[ShardKey[str]]


class MarkedLedger(DurableLedger):
    @handles(Pay)
    def pay(self, command):
        self.pay_many(PayMany({command.name: 1}))
        return self.balances[command.name]

    @handles(Rename)
    def rename(self, command):
        self.balances[command.new] = self.balances.pop(command.old, 0)

    @handles(PayMany)
    def pay_many(self, command):
        self.enter("pay")
        after = {name: self.balances.get(name, 0) + amount for name, amount in command.amounts.items()}
        if min(after.values()) < 0:
            raise CommandFailed("Overdrawn", "a balance would be negative")
        self.balances |= after
        return [*after]

    @handles(Look)
    def look(self, query):
        return self.balance(query)

    @handles(LookMany)
    def look_many(self, query):
        return {name: self.balances[name] for name in query.names if name in self.balances}
