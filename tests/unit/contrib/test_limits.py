"""Tests of the storage for `limits`. `make test-frameworks` runs that package's own tests, with the real clock."""

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest.mock import Mock

import limits.aio.strategies
import pytest
from limits import parse
from limits.errors import ConfigurationError, StorageError
from limits.storage import storage_from_string
from limits.strategies import STRATEGIES, MovingWindowRateLimiter, SlidingWindowCounterRateLimiter

from aegis_replication import sync
from aegis_replication.contrib import client_for
from aegis_replication.contrib import limits as backend
from tests.support.free_ports import NOBODY

FIVE = parse("5/hour")


@pytest.fixture
def storage():
    return backend.Storage("memory://")


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_concurrent_hits_are_admitted_up_to_the_limit(storage, strategy):
    limiter, caller = STRATEGIES[strategy](storage), "{a very long name}" * 1000

    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(lambda _: limiter.hit(FIVE, caller), range(24))) == 5

    assert limiter.hit(FIVE, "another caller")
    assert not limiter.test(FIVE, caller)


@pytest.mark.parametrize("strategy", STRATEGIES)
async def test_async_storage_counts_costs_and_clears(strategy):
    limiter = limits.aio.strategies.STRATEGIES[strategy](backend.AsyncStorage("async+memory://"))

    assert await limiter.hit(FIVE, cost=3)
    assert (await limiter.get_window_stats(FIVE)).remaining == 2
    assert not await limiter.hit(FIVE, cost=3)
    await limiter.clear(FIVE)
    assert await limiter.hit(FIVE, cost=5)


def test_moving_window_frees_the_cost_of_an_expired_hit(storage):
    limiter, db = MovingWindowRateLimiter(storage), client_for("memory://")
    assert [limiter.hit(FIVE, cost=cost) for cost in (2, 3, 1)] == [True, True, False]
    oldest = db.list(prefix="limits/").items[0].key
    assert 3000 < db.ttl(oldest) <= 3600

    db.delete(oldest)

    assert [limiter.hit(FIVE, cost=cost) for cost in (3, 2, 1)] == [False, True, False]


def test_sliding_window_weighs_the_previous_window(storage, monkeypatch):
    limiter = SlidingWindowCounterRateLimiter(storage)

    def admitted_at(hours):
        monkeypatch.setattr(backend, "time", SimpleNamespace(time=lambda: hours * 3600))
        return sum(limiter.hit(FIVE) for _ in range(6))

    assert [admitted_at(hours) for hours in (10, 10.9, 11.5, 12.5, 15)] == [5, 0, 3, 4, 5]


def test_outage_raises_storage_error_and_fails_the_check():
    storage = storage_from_string(f"aegis://{NOBODY}?timeout=0.05", wrap_exceptions=True)

    with pytest.raises(StorageError):
        storage.incr("key", 60)
    assert not storage.check()


@pytest.mark.parametrize(("uri", "options"), [("aegis://", {}), ("async+aegis://n1", {"socket_timeout": 1})])
def test_invalid_setting_raises_configuration_error(uri, options):
    with pytest.raises(ConfigurationError):
        storage_from_string(uri, **options)


def test_check_fails_if_writes_are_refused(storage, monkeypatch):
    assert storage.check()

    monkeypatch.setattr(sync.Client, "put", Mock(side_effect=sync.DiskFull("no room")))

    assert not storage.check()


def test_site_counts_and_resets_only_its_own_limits():
    unnamed, staging, production = (
        backend.Storage(f"memory://{query}") for query in ("", "?site=staging", "?site=production")
    )
    for amount, each in enumerate((unnamed, staging, production), 1):
        each.incr("ada", 3600, amount)

    unnamed.reset()
    staging.reset()

    assert [each.get("ada") for each in (unnamed, staging, production)] == [0, 0, 3]
