"""Sends random requests with keys to plain SQLite, to one shard and to four, and compares what they do."""

import sqlite3
from collections import Counter
from contextlib import closing, suppress
from random import Random
from typing import NamedTuple

import aegis_replication as aegis
from tests.support.keyed_sql import Read, ReadAll, Write
from tests.support.random_sql import KEYS, SHARDED, RandomTables
from tests.support.sqlite_clusters import running

STATEMENTS, ACCEPTED, REFUSED = "statements", "accepted", "refused"
WRONG, NEEDLESS = "wrong answers", "needless refusals"
NAMING, SKIPPED = "that name the key", "skipped"

_STEPS_MAX = 300_000  # of SQLite's machine. A slip can multiply the rows of many tables
_ALL_ROWS = " union all ".join(f"select {at}, k, n, `end`, tag from {name}" for at, name in enumerate(SHARDED))


class Comparison(NamedTuple):
    counts: Counter
    faults: list[str]


class _Plain(sqlite3.Connection):
    """Plain SQLite with the rows of all keys."""

    def outcome(self, request, *, has_others=True, commits=False):
        """Return the answer to a request. Raises OperationalError if it is invalid, or takes too long."""
        self.execute("begin")
        try:
            for table in () if has_others else SHARDED:
                self.execute(f"delete from {table} where cast(k as text) != ?", [request.key])
            self.set_progress_handler(lambda: True, _STEPS_MAX * (1 + 9 * (commits or not has_others)))
            return _answer(request, [self.execute(each, request.values).fetchall() for each in request.statements][-1])
        except sqlite3.IntegrityError:
            return "IntegrityError"
        finally:
            self.set_progress_handler(None, 0)
            if self.in_transaction:  # an interrupted write has ended it
                self.execute("commit" if commits else "rollback")


async def compare(seed, statements, *, slip_share=0.5, until=None):
    """Return the comparison of some statements on the tables of a seed.

    It ends early if the stored rows differ, or with the first statement that belongs to the count `until`.
    """
    rng, found = Random(seed), Comparison(Counter(), [])
    tables = RandomTables(rng, slip_share)
    async with running(tables.engine, shards=1) as (_, one), running(tables.engine, shards=4) as (_, four):
        with closing(_Plain(":memory:", isolation_level=None, cached_statements=0)) as plain:
            plain.executescript(f"pragma foreign_keys = on; {tables.schema}")
            for request in filter(lambda each: each.statements, map(tables.filling, KEYS)):
                plain.outcome(request, commits=True)
                for db in one, four:
                    await db.call(Write(*request[:3]))
            while found.counts[STATEMENTS] < statements and not found.counts[until]:
                request = tables.request(dict(plain.execute("select id, cast(k as text) from orders")))
                kind, outcomes = await _judge(request, plain, [one, four], Write if rng.random() < 0.2 else Read)
                if not (is_alike := not request.is_write or await _have_same_rows(plain, [one, four])):
                    kind, outcomes = WRONG, f"{outcomes}, and the stored rows differ"
                found.counts.update([kind] if kind == SKIPPED else [kind, STATEMENTS, *[NAMING] * request.names_key])
                if kind in (WRONG, NEEDLESS):
                    found.faults.append(f"{kind}, with the seed {seed}: {request}\n{outcomes}\n{tables.schema}")
                if not is_alike:
                    break
    return found


async def _judge(request, plain, databases, kind_of_read):
    """Run a request everywhere. Return the name of the count to which it belongs, and its outcomes."""
    try:
        expected = plain.outcome(request)
    except sqlite3.OperationalError as error:
        return SKIPPED, str(error)
    one, four = [await _outcome(db, request, Write if request.is_write else kind_of_read) for db in databases]
    outcomes = {"plain": expected, "one shard": one, "four shards": four}
    if one == four == REFUSED:
        return NEEDLESS if request.names_key else REFUSED, outcomes
    with suppress(sqlite3.OperationalError):  # most keys share their shard with another, which can hide a fault
        outcomes["plain without other keys"] = plain.outcome(request, has_others=False)
    if request.is_write:
        plain.outcome(request, commits=True)
    return ACCEPTED if all(each == expected for each in outcomes.values()) else WRONG, outcomes


async def _outcome(db, request, kind):
    try:
        return _answer(request, await (db.call if kind is Write else db.query)(kind(*request[:3])))
    except aegis.CommandFailed as refusal:
        return REFUSED if refusal.kind in ("ForeignRead", "MisplacedRow") else refusal.kind
    except aegis.InvalidCommand as error:
        return str(error)


def _answer(request, rows):
    """Return rows in a form that tells 9 from 9.0. The order of RETURNING means nothing."""
    texts = [repr([*row]) for row in rows]
    return sorted(texts) if request.is_write else texts


async def _have_same_rows(plain, databases):
    expected = Counter(repr([*row]) for row in plain.execute(_ALL_ROWS))
    found = [await db.query_all(ReadAll(_ALL_ROWS)) for db in databases]
    return all(Counter(repr(row) for part in parts for row in part) == expected for parts in found)
