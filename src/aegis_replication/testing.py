"""pytest fixtures with a cluster of real nodes in memory: `aegis_cluster` and `aegis_cluster_sync`.

pytest loads this module automatically once the package is installed.

    async def test_with_three_nodes(aegis_cluster):
        assert await aegis_cluster.client().put("k", "v") == 1

    @pytest.mark.aegis(5, seed=1)  # arguments of LocalCluster
    async def test_with_five(aegis_cluster): ...
"""

import inspect
import tempfile
from collections.abc import AsyncIterator, Iterator
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

MARK = "aegis"
TIMEOUT_SECONDS = 60.0  # of clients: long enough for a busy machine, so that only a call that hangs times out


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker `aegis`. pytest calls this."""
    config.addinivalue_line(
        "markers", f"{MARK}(size=3, **options): the LocalCluster arguments for the aegis_cluster fixture"
    )


def check_machine(make: Any, commands: Any) -> None:
    """Check your own machine, with or without storage. Raises an AssertionError that names the broken rule.

        def test_accounts_keep_the_contract():
            check_machine(aegis.PerReplica(accounts), commands)

    * `make` is a `PerReplica`, or a function `make(name)` that returns a new, unopened machine on the storage `name`.
      It is called several times with the same name, and each machine must see the data of its predecessor. For a
      machine without storage, give its class, or a function without arguments.
    * `commands`: 24 or more commands. Each must change the state, and none may be idempotent.
    """
    from aegis_replication.config.per_replica import PerReplica, ReplicaInfo
    from aegis_replication.state_machine.conformance import check_machine as check

    if not isinstance(make, PerReplica):
        check(make if inspect.signature(make).parameters else partial(_make_without_storage, make), commands)
        return
    with tempfile.TemporaryDirectory() as root:

        def make_in_directory(name: str) -> Any:
            Path(root, name).mkdir(exist_ok=True)
            return make.factory(ReplicaInfo(Path(root, name), name))

        check(make_in_directory, commands)


def _make_without_storage(make: Any, name: str) -> Any:
    """Return `make()`. Raises AssertionError for a machine with storage, which needs to be told where that is."""
    from aegis_replication.state_machine.base import DurableCommandMachine, contract_of

    if contract_of(machine := make()) is DurableCommandMachine:
        raise AssertionError("the check needs several storages: give a PerReplica, or a function that takes a name")
    return machine


def check_durable_machine(make: Any, commands: Any) -> None:
    """Do the same as `check_machine`."""
    check_machine(make, commands)


def _marker_options(request: pytest.FixtureRequest) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the arguments of LocalCluster that the test's marker gives."""
    mark = request.node.get_closest_marker(MARK)
    args, options = (mark.args, mark.kwargs) if mark is not None else ((), {})
    return args, {"timeout": TIMEOUT_SECONDS, **options}


if find_spec("pytest_asyncio") is not None:
    from pytest_asyncio import fixture as async_fixture

    @async_fixture(name="aegis_cluster")
    async def started_cluster(request: pytest.FixtureRequest) -> AsyncIterator[Any]:
        """A LocalCluster of three nodes with a leader. Use `@pytest.mark.aegis(5, seed=1)` to pass other arguments."""
        from aegis_replication._server.local import LocalCluster  # late, since every run of pytest loads this module

        args, options = _marker_options(request)
        async with LocalCluster(*args, **options) as cluster:
            yield cluster

else:

    @pytest.fixture(name="aegis_cluster")
    def missing_cluster() -> None:
        """Fail with a message that pytest-asyncio is missing."""
        raise pytest.UsageError(
            "aegis_cluster needs pytest-asyncio: python -m pip install pytest-asyncio, or use aegis_cluster_sync"
        )


@pytest.fixture
def aegis_cluster_sync(request: pytest.FixtureRequest) -> Iterator[Any]:
    """A LocalCluster of aegis_replication.sync, for synchronous tests. It takes the same marker as `aegis_cluster`."""
    from aegis_replication.sync import LocalCluster

    args, options = _marker_options(request)
    with LocalCluster(*args, **options) as cluster:
        yield cluster
