"""Tests of `aegis call`, `aegis query`, and the arguments of `aegis demo --state-machine`."""

import io
import json
import sys
from collections import ChainMap, Counter
from functools import partial
from unittest.mock import Mock

import pytest
from pydantic import BaseModel

from aegis_replication import Tls, command, sync
from aegis_replication.cli import calls, exit_codes
from aegis_replication.cli.target import Target
from aegis_replication.errors import CommandFailed, IncompatibleVersion, OutcomeUnknown, PartlyApplied, Unavailable
from aegis_replication.storage_engine import Command, Query, ShardKey, StorageEngine, handles
from aegis_replication.transport.certificates import Authority
from tests.support.free_ports import addresses
from tests.support.sqlite_votes import Votes


class Add(Command[int], frozen=True):
    counts: dict[ShardKey[str], int]


class Pause(Command[None], frozen=True):
    is_paused: bool = True


class Grid(Command[dict[tuple[int, int], int]], frozen=True):
    pass


class Read(Query[dict[str, int]], frozen=True):
    names: list[ShardKey[str]]


class Mean(Query[float], frozen=True):
    pass


class Counts(StorageEngine):
    kind = "counts"

    def open(self, directory):
        self.counts, self.is_paused = Counter(), False

    def checkpoint(self, directory):
        pass

    def close(self):
        pass

    @handles(Add)
    def add(self, command):
        if self.is_paused:
            raise CommandFailed("Paused", "come back later")
        self.counts.update(command.counts)
        return self.counts.total()

    @handles(Pause)
    def pause(self, command):
        self.is_paused = command.is_paused

    @handles(Grid)
    def grid(self, command):
        return {(0, 0): 1}

    @handles(Read)
    def read(self, query):
        return {name: self.counts[name] for name in query.names}

    @handles(Mean)
    def mean(self, query):
        return self.counts.total() / len(self.counts) if self.counts else float("nan")


class Ballot(BaseModel):
    name: str
    count: int = 1


class Ballots(Votes):
    @command
    def cast(self, ballot: Ballot, times: int = 1) -> list[Ballot]:
        return [ballot] * times


ADD, PAUSE, GRID, READ, MEAN = (f"{__name__}:{name}" for name in ("Add", "Pause", "Grid", "Read", "Mean"))
ONE = '{"counts": {"é": 1}}'


@pytest.fixture(autouse=True)
def serve(aegis, monkeypatch, tmp_path, small_segments):
    """A function that opens a node of the engine. All commands go to its reserved address."""
    [address] = addresses(1)
    monkeypatch.setenv("AEGIS_ENDPOINTS", address)
    monkeypatch.setenv("AEGIS_TIMEOUT", "60")
    return partial(sync.open, tmp_path / "data", listen=address, state_machine=Counts, timeout=60)


@pytest.fixture
def pipe(monkeypatch):
    return lambda data: monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(data)))


def test_standard_input_may_have_any_unicode_encoding(aegis, serve, pipe):
    with serve():
        for count, encoding in enumerate(("utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"), 1):
            pipe(f"{ONE}\r\n".encode(encoding))

            assert aegis("call", ADD, "-") == (exit_codes.OK, f"{count}\n", "")
        assert aegis("query", READ, '{"names": ["é"]}').json == {"é": 5}


def test_oversized_standard_input_is_refused_before_it_is_read_to_its_end(aegis, pipe, monkeypatch):
    monkeypatch.setattr(calls, "_INPUT_BYTES_MAX", 2**20)
    pipe(bytes(2**21))

    ran = aegis("call", ADD, "-", "--batch")

    assert ran.code == exit_codes.USAGE
    assert "over 1 MiB: divide it" in ran.err
    assert sys.stdin.buffer.tell() == 2**20 + 1


def test_schema_in_an_error_keeps_its_lines_and_tabs(aegis, monkeypatch):
    monkeypatch.setattr(Target, "call", Mock(side_effect=IncompatibleVersion("restore this schema:\nt (\n\tv\x1b\n)")))

    assert aegis("call", PAUSE).err == "aegis: restore this schema:\nt (\n\tv\\x1b\n)\n"


@pytest.mark.parametrize(("data", "cause"), [(b"", "is empty"), (ONE.encode("cp1252"), "not UTF-8 at byte 13")])
def test_unreadable_standard_input_is_refused_with_its_cause(aegis, pipe, data, cause):
    pipe(data)

    ran = aegis("call", ADD, "-")

    assert ran.code == exit_codes.USAGE
    assert cause in ran.err


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        (("call", READ), "use aegis query"),
        (("query", ADD), "use aegis call"),
        (("call", f"{ADD}s"), "has no Command 'Adds'"),
        (("call", f"{__name__}:Ballots.close"), "has no Command 'Ballots.close'"),
        (("query", f"{__name__}:Ballots.cast"), "use aegis call"),
        (("call", f"{__name__}:Ballots.cast", '{"ballot": {"name": 1}}'), "valid string - at `$.name` - at `$.ballot`"),
        (("call", ADD, '{"counts": {"a": 1, "b": "x"}}'), "got `str` - at `$.counts['b']`"),
        (("call", "Add"), "request 'Add': name a method"),
        (("call", ADD, "--key", "a", "--batch"), "only one"),
        (("demo", "--state-machine", "absent.py:Votes"), "there is no file"),
        (("demo", "--state-machine", "absent.py:Votes", "--check"), "need the key-value store"),
    ],
)
def test_wrong_arguments_are_refused_with_their_cause(aegis, words, cause):
    ran = aegis(*words)

    assert ran.code == exit_codes.USAGE
    assert cause in ran.err


def test_method_takes_and_prints_models_as_json(aegis, serve):
    with serve(state_machine=Ballots):
        ran = aegis("call", f"{__name__}:Ballots.cast", '{"ballot": {"name": "tea"}}')

    assert ran.json == [{"name": "tea", "count": 1}]


def test_blocking_client_calls_a_method(serve):
    with serve(state_machine=Ballots) as db:
        assert db.machine(Ballots).cast(Ballot(name="tea"), times=2, timeout=60) == [Ballot(name="tea")] * 2


def test_refusal_has_its_own_exit_code(aegis, serve):
    with serve() as db:
        db.call(Pause())

        assert aegis("call", ADD, ONE) == (exit_codes.REFUSED, "", "aegis: Paused: come back later\n")


def test_engine_on_sqlite_answers_with_rows_and_refuses_by_its_constraints(aegis, serve):
    vote, ranking = (f"{Votes.__module__}:{name}" for name in ("Vote", "Ranking"))
    with serve(state_machine=Votes):
        assert aegis("call", vote, '{"name": "tea"}').json == 1
        refused = aegis("call", vote, '{"name": "tea", "count": -2}')

        assert (refused.code, "IntegrityError: CHECK" in refused.err) == (exit_codes.REFUSED, True)
        assert aegis("query", ranking).json == [["tea", 1]]


def test_applied_command_succeeds_although_json_cannot_hold_its_result(aegis, serve):
    with serve():
        ran = aegis("call", GRID)

    assert (ran.code, ran.out) == (exit_codes.OK, "")
    assert "was applied" in ran.err


def test_options_choose_the_shards_of_an_unmarked_request(aegis, serve):
    with serve(shards=2):
        aegis("call", ADD, ONE)

        assert "--key" in aegis("query", MEAN).err
        assert aegis("query", MEAN, "--key", "é").json == 1
        assert set(aegis("query", MEAN, "--all").json) == {1, "NaN"}


def test_resending_the_output_of_a_partial_batch_applies_each_item_once(aegis, serve):
    counts = dict.fromkeys("abcdefghijkl", 1)
    with serve(shards=3):
        aegis("call", PAUSE, "--all")
        aegis("call", PAUSE, '{"is_paused": false}', "--key", "a")
        batch = aegis("call", ADD, json.dumps({"counts": counts}), "--batch")
        assert (batch.code, batch.err.count("not applied: Paused")) == (exit_codes.PARTLY_APPLIED, 2)
        aegis("call", PAUSE, '{"is_paused": false}', "--all")

        aegis("call", ADD, batch.out, "--batch")

        assert ChainMap(*aegis("query", READ, json.dumps({"names": [*counts]}), "--batch").json) == counts


def test_batch_with_an_unknown_part_exits_as_unknown(aegis, monkeypatch):
    down, silent = Mock(id=2), Mock(id=3)
    error = PartlyApplied("Add", {}, {down: Unavailable("no leader")}, {silent: OutcomeUnknown("Add", "no reply")})
    error.remaining = {down: Add({"a": 1})}
    monkeypatch.setattr(Target, "call", Mock(side_effect=error))

    ran = aegis("call", ADD, '{"counts": {"a": 1, "b": 1}}', "--batch")

    assert (ran.code, ran.json) == (exit_codes.OUTCOME_UNKNOWN, {"counts": {"a": 1}})
    assert "shard 3: outcome unknown" in ran.err


def test_roles_apply_over_tls(aegis, serve, tmp_path):
    authority = Authority.create(tmp_path / "certs")
    root, reader = (("--tls-cert", str(authority.issue("client", name).cert)) for name in ("root", "reader"))
    with serve(node_id="n1", tls=Tls(str(authority.issue("node", "n1").cert))):
        aegis("auth", "user", "add", "root", "--role", "admin", *root)
        aegis("auth", "user", "add", "reader", "--role", "read", *root)

        assert aegis("call", ADD, ONE, *root).json == 1
        assert aegis("call", ADD, ONE, *reader).code == exit_codes.NOT_ALLOWED
        assert aegis("query", MEAN, *reader).json == 1


def test_an_error_that_is_not_about_routing_has_no_advice_on_options(aegis, serve):
    with serve():
        ran = aegis("call", ADD, json.dumps({"counts": {"a": 2**65}}))

    assert ran.code == exit_codes.USAGE
    assert "--key" not in ran.err
