"""Tests that `aegis import` writes plain keys in batches, and still treats each line by itself."""

import asyncio
import json
import subprocess
import sys
import time

import pytest

from aegis_replication import Unavailable
from aegis_replication._client.client import Client
from aegis_replication.cli import exit_codes
from aegis_replication.cli.importing.batches import LINE_BYTES_MAX
from aegis_replication.state_machine.limits import KeyValueLimits

with_and_without_shards = pytest.mark.parametrize("served", [None, 2], indirect=True)
pytestmark = pytest.mark.long


@pytest.fixture
def run_import(aegis, tmp_path):
    """A function that imports lines, each given as its key, its value and further fields."""

    def run(lines, *options):
        file = tmp_path / "in.jsonl"
        file.write_text("".join(json.dumps({"key": k, "value": v} | dict(rest)) + "\n" for k, v, *rest in lines))
        return aegis("import", str(file), *options)

    return run


@pytest.fixture
def batches(monkeypatch):
    """The keys of each batch that any client sends."""
    sent, write_batch = [], Client.write_batch

    async def record(client, operations, *rest, **options):
        operations = [*operations]
        sent.append([each.key for each in operations])
        return await write_batch(client, operations, *rest, **options)

    monkeypatch.setattr(Client, "write_batch", record)
    return sent


def numbered(count):
    return [(f"k/{number:04}", str(number)) for number in range(count)]


def stored(db):
    return [(item.key.decode(), item.value.decode()) for item in db.scan(prefix="k/")]


@with_and_without_shards
def test_small_keys_are_written_in_few_batches_of_one_shard_each(served, run_import, batches):
    ran = run_import(numbered(600))

    assert "imported 600 keys" in ran.err
    assert stored(served) == numbered(600)
    assert 3 <= len(batches) <= 30
    assert sum(map(len, batches)) > 570
    assert all(len({*map(served.shard_of, keys)}) == 1 for keys in batches)


def test_large_values_are_written_alone(served, run_import, batches):
    lines = [("k/a", "1"), ("k/b", "x" * LINE_BYTES_MAX), ("k/c", "3")]

    run_import(lines)

    assert stored(served) == lines
    assert b"k/b" not in {key for keys in batches for key in keys}


def test_in_flight_limits_the_lines_of_a_batch(served, run_import, batches):
    run_import(numbered(50), "--in-flight", "7")

    assert max(map(len, batches)) == 7


@with_and_without_shards
def test_last_line_of_a_repeated_key_wins(served, run_import):
    lines = [(f"k/{number % 7}", str(number) * (1 if number % 5 else LINE_BYTES_MAX)) for number in range(200)]

    run_import(lines)

    assert stored(served) == sorted(dict(lines).items())


@with_and_without_shards
def test_each_key_of_a_batch_keeps_its_own_expiry(served, run_import):
    hours = [number % 3 for number in range(30)]
    expiry = [("expires_ms", each and int(time.time() + 3600 * each) * 1000) for each in hours]

    run_import([(*line, each) for line, each in zip(numbered(30), expiry, strict=True)])

    left = [served.ttl(key) / 3600 for key, _ in numbered(30)]
    assert left == [pytest.approx(each, abs=0.4) if each else float("inf") for each in hours]


@pytest.mark.parametrize("limit", ["key_bytes", "value_bytes"])
def test_line_over_a_limit_of_the_cluster_is_named_and_those_before_it_are_stored(
    served, run_import, monkeypatch, limit
):
    check, small = KeyValueLimits.check, KeyValueLimits(**{limit: 100})
    monkeypatch.setattr(KeyValueLimits, "check", lambda _, *given: check(small, *given))

    ran = run_import([*numbered(40), ("z" * 101, "v" * 101), ("later", "v")])

    assert ran.code == exit_codes.ERROR
    assert f"line 41: a {limit.removesuffix('_bytes')}" in ran.err
    assert "--from-line 41" in ran.err
    assert stored(served) == numbered(40)


@with_and_without_shards
def test_denied_key_is_named_and_the_import_can_resume_before_it(aegis, served, run_import, monkeypatch):
    root = aegis("auth", "user", "add", "root", "--role", "admin").out.strip()
    monkeypatch.setenv("AEGIS_TOKEN", root)
    token = aegis("auth", "user", "add", "app").out.strip()
    assert aegis("auth", "role", "grant", "app", "write", "--prefix", "k/").code == exit_codes.OK
    monkeypatch.setenv("AEGIS_TOKEN", token)

    ran = run_import([*numbered(40), ("secret", "v")])

    monkeypatch.setenv("AEGIS_TOKEN", root)
    line = int(ran.err.partition("--from-line ")[2].split()[0])
    assert "secret" in ran.err
    assert aegis("kv", "get", "secret").code == exit_codes.NOT_FOUND
    keys = [row["key"] for row in aegis("kv", "list", "k/", "-o", "json").json]
    assert keys[: line - 1] == [key for key, _ in numbered(line - 1)]


def test_failed_batch_is_not_repeated_and_the_import_resumes_at_its_first_line(served, run_import, monkeypatch):
    write_batch = Client.write_batch

    async def fail_later(client, operations):
        operations = [*operations]
        if any(each.key == b"k/0025" for each in operations):
            raise Unavailable("no leader")
        return await write_batch(client, operations)

    monkeypatch.setattr(Client, "write_batch", fail_later)

    ran = run_import(numbered(50), "--in-flight", "10")

    line = int(ran.err.partition("--from-line ")[2].split()[0])
    assert ran.code == exit_codes.UNAVAILABLE
    assert f"{line - 1} keys were imported" in ran.err
    assert stored(served) == numbered(line - 1)


def test_batch_is_written_although_the_cluster_gains_shards_before_it(served, run_import, monkeypatch):
    command = [sys.executable, "-m", "aegis_replication", "shard", "enable", "--yes"]
    write_batch, pending = Client.write_batch, [command]

    async def enable_shards_first(client, operations):
        while pending:
            await asyncio.to_thread(subprocess.run, pending.pop(), check=True, capture_output=True)
        return await write_batch(client, operations)

    monkeypatch.setattr(Client, "write_batch", enable_shards_first)

    assert run_import(numbered(400)).code == exit_codes.OK
    assert stored(served) == numbered(400)
