"""Mistakes in `prune` and `sizes` are named before any shard splits."""

import time

import pytest

import aegis_replication as aegis
from aegis_replication._server.engines.declarations import checked_handlers
from aegis_replication._tools.engine_check import rules, splits
from aegis_replication.storage_engine import Splittable, StorageEngine, handles
from aegis_replication.testing import check_machine
from tests.support.splitting import Balance, Deposit, DurableLedger, Fill, FixedLedger, Ledger, Migrate, Summarize

COMMANDS = [*map(Deposit, "abc"), Fill(["d", "unasked"]), Migrate()]
QUERIES = [*map(Balance, "abcd"), Summarize()]


@pytest.fixture(autouse=True)
def only_splits(monkeypatch):
    monkeypatch.setattr(rules, "PAUSE_SECONDS", 0)
    monkeypatch.setattr(rules, "_check_rules", lambda sample, history: history.record())
    monkeypatch.setattr(splits, "PRUNE_CALLS_MAX", 20)


def check(engine, **options):
    check_machine(engine, COMMANDS, QUERIES, **{"key": lambda request: getattr(request, "name", None)} | options)


def ledger(base=Ledger, **members):
    """Return an engine that has neither `sizes` nor a digest to give a mistake away."""
    return type("Mine", (base,), {"sizes": Splittable.sizes, "digest": StorageEngine.digest} | members)


def keeping(keeps):
    def prune(self, after):
        self.balances = {name: balance for name, balance in self.balances.items() if keeps(self, name)}

    return prune


def with_progress_in_memory(self, after):
    self.last = Ledger.prune(self, getattr(self, "last", None))
    return self.last


def with_version(version):
    def prune(self, after):
        self.version = version()
        return Ledger.prune(self, after)

    return prune


def yielding(self, after=None):
    yield from Ledger.sizes(self)


async def awaiting(self, after=None):
    pass


@pytest.mark.parametrize("strategy", ["hash", "range"])
@pytest.mark.parametrize("engine", [DurableLedger, ledger(accounts_per_prune=1), ledger(sizes=yielding)])
def test_correct_engine_passes(engine, strategy):
    check(engine, strategy=strategy)


@pytest.mark.parametrize(
    ("prune", "mistake"),
    [
        (lambda self, after: None, "keeps another shard's data: Balance"),
        (keeping(lambda self, name: self.replica.owns(name) or name == "unasked"), "keeps another.*Summarize"),
        (keeping(lambda self, name: not self.replica.owns(name)), "deletes or changes its own"),
        (keeping(lambda self, name: self.replica.owns(name) and name != "c"), "deletes or changes its own"),
        (with_version(lambda: 0), "data that belongs to no key"),
        (with_version(lambda: int(time.time())), "isn't deterministic"),
        (with_progress_in_memory, "isn't deterministic"),
        (lambda self, after: Ledger.prune(self, None), "never ends"),
        (lambda self, after: False, "never ends"),
        (lambda self, after: object(), "MessagePack"),
        (lambda self, after: after + 1, r"prune\(None\)` fails"),
    ],
)
def test_wrong_prune_is_named(prune, mistake):
    with pytest.raises(AssertionError, match=mistake):
        check(ledger(prune=prune))


def test_query_that_filters_by_owner_hides_no_kept_data():
    def balance(self, query):
        return Ledger.balance(self, query) if self.replica.owns(query.name) else 0

    with pytest.raises(AssertionError, match="keeps another shard's data: Balance"):
        check(ledger(prune=lambda self, after: None, balance=balance))


@pytest.mark.parametrize("sizes", [None, 7, {"abc": 1}, [(1, 1)], [("a", None)], [("a", -1)]])
def test_malformed_sizes_are_named(sizes):
    with pytest.raises(AssertionError, match="`sizes` must"):
        check(ledger(sizes=lambda self: sizes))


@pytest.mark.parametrize(
    ("engine", "options", "advice"),
    [
        (Ledger, {"key": None}, "needs each request's key"),
        (Ledger, {"key": lambda request: None}, "would prove nothing"),
        (Ledger, {"key": lambda request: "same"}, "would prove nothing"),
        (Ledger, {"key": lambda request: request.name}, r"key\(Fill"),
        (Ledger, {"strategy": "ring"}, "give 'hash' or 'range'"),
        (FixedLedger, {}, "isn't Splittable"),
    ],
)
def test_check_of_prune_is_never_skipped_silently(engine, options, advice):
    with pytest.raises(aegis.InvalidArgument, match=advice):
        check(engine, **options)


@pytest.mark.parametrize(
    ("engine", "advice"),
    [
        (ledger(prune=Splittable.prune), "must define prune"),
        (ledger(prune=lambda self: None), r"def prune\(self, after\)"),
        (ledger(prune=awaiting), "prune is async"),
        (ledger(prune=yielding), "prune is a generator"),
        (ledger(prune=handles(Fill)(lambda self, command: None)), "belongs to Splittable"),
        (ledger(sizes={}), r"def sizes\(self\)"),
        (ledger(sizes=property(Ledger.sizes)), r"def sizes\(self\)"),
        (ledger(sizes=awaiting), "sizes is async"),
        (type("Mine", (Splittable, FixedLedger), {"prune": Ledger.prune}), "hides FixedLedger.sizes"),
    ],
)
async def test_wrong_declaration_is_refused_at_the_start(engine, advice):
    with pytest.raises(aegis.InvalidArgument, match=advice):
        async with aegis.LocalCluster(1, state_machine=engine):
            pass


def test_other_engines_may_use_both_names_freely():
    assert checked_handlers(ledger(FixedLedger, prune=handles(Fill)(lambda self, command: None), sizes={})())
