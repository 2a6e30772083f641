"""A PerReplica machine keeps its files in the data directory, and its snapshots copy them only for a follower."""

import asyncio
import gc
import shutil

import pytest

import aegis_replication as aegis
from aegis_replication import LocalCluster, PerReplica
from aegis_replication._client.own_calls import own_call
from aegis_replication._server.node.memory_room import memory_holdings_of
from aegis_replication._server.offline.quarantine import quarantine
from aegis_replication.state_machine.base import REFUSED
from tests.support.own_machines import EXAMPLE, Journal, bank
from tests.support.stored_shards import _quick_disks  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

ACCOUNTS = PerReplica(bank.accounts)
SHORT_LOG = {"snapshot_threshold": 10, "trailing_entries": 0}


async def deposit(db, count=30):
    for number in range(count):
        await db.call(bank.Deposit(f"account {number}", 1))


async def caught_up(cluster, name):
    """Wait until the node `name` has applied the leader's log, and return whether their states are equal."""
    leader, replica = cluster.nodes[await cluster.wait_leader()].replica(), cluster.nodes[name].replica()
    async with asyncio.timeout(60):
        while replica.applied < leader.raft.log.last_index:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    return replica.machine.digest() == leader.machine.digest()


async def stop_a_follower(cluster):
    await cluster.stop(follower := next(name for name in cluster.nodes if name != cluster.leader))
    await asyncio.sleep(1)  # until the leader keeps no more entries for it
    return follower


def test_snapshots_hold_no_state_and_a_restart_needs_none(tmp_path, monkeypatch):
    async def main():
        async with aegis.open(tmp_path, state_machine=ACCOUNTS, **SHORT_LOG) as db:
            await deposit(db)
            assert db.node.replica().raft.log.first > 20
        async with aegis.open(tmp_path, state_machine=ACCOUNTS, **SHORT_LOG) as db:
            assert await db.call(bank.Deposit("account 0", 1)) == 2

    monkeypatch.setattr(bank.Accounts, "freeze", lambda self: pytest.fail("the state was copied"))
    run(main())

    assert (tmp_path / "machines" / "1" / "accounts.db").is_file()


@pytest.mark.parametrize("loses_files", [False, True])
def test_follower_that_is_behind_or_has_lost_its_files_gets_the_whole_state(tmp_path, loses_files):
    async def main():
        async with LocalCluster(3, directory=tmp_path, state_machine=ACCOUNTS, seed=1, **SHORT_LOG) as cluster:
            await deposit(db := cluster.client(timeout=60))
            follower = await stop_a_follower(cluster)
            if loses_files:
                shutil.rmtree(tmp_path / follower / "machines")
            else:
                await deposit(db)

            await cluster.start(follower)

            assert await caught_up(cluster, follower)

    run(main())


def test_sole_node_that_has_lost_its_files_refuses_to_start(tmp_path):
    async def main():
        async with aegis.open(tmp_path, state_machine=ACCOUNTS, **SHORT_LOG) as db:
            await deposit(db)
        shutil.rmtree(tmp_path / "machines")

        with pytest.raises(aegis.CorruptRecord, match=r"files of the accounts machine.*older or empty"):
            await aegis.open(tmp_path, state_machine=ACCOUNTS).start()

    run(main())


def test_machine_gets_no_query_between_the_steps_of_its_restore():
    answers = []

    class Stepwise(bank.Accounts):
        def restore_at(self, pieces, term, index, rows):
            yield
            answers.append(self.ask())
            super().restore_at(pieces, term, index, rows)

    async def main():
        machine = PerReplica(lambda replica: Stepwise(replica.directory / "accounts.db"))
        async with LocalCluster(3, state_machine=machine, seed=1, **SHORT_LOG) as cluster:
            follower = await stop_a_follower(cluster)
            await deposit(cluster.client(timeout=60))
            replica = (await cluster.start(follower)).replica()
            Stepwise.ask = lambda self: replica.peek(own_call(bank.Balance("account 0")))

            assert await caught_up(cluster, follower)
            assert replica.peek(own_call(bank.Balance("account 0"))) == 1

    run(main())

    assert [answer.status for answer in answers] == [REFUSED]


def test_state_in_a_machines_own_storage_does_not_count_as_memory(tmp_path):
    async def main():
        async with aegis.open(tmp_path / "data", state_machine=lambda: bank.Accounts(tmp_path / "accounts.db")) as db:
            await deposit(db)
            assert memory_holdings_of(db.node.groups).data_bytes == 0

    run(main())


def test_backup_restores_the_state_into_a_new_directory(tmp_path):
    async def main():
        async with aegis.open(tmp_path / "old", state_machine=ACCOUNTS, **SHORT_LOG) as db:
            await deposit(db)
            await db.backup(tmp_path / "backup")

        await aegis.restore(tmp_path / "backup", tmp_path / "new", cluster="new")

        with pytest.raises(aegis.ConfigError, match="holds a 'accounts' machine, not 'journal'"):
            await aegis.open(tmp_path / "new", state_machine=PerReplica(lambda _: Journal())).start()
        async with aegis.open(tmp_path / "new", state_machine=ACCOUNTS) as db:
            assert await db.call(bank.Deposit("account 29", 1)) == 2

    run(main())


def test_start_without_the_machine_is_refused_until_its_files_are_set_aside(tmp_path):
    async def main():
        async with aegis.open(tmp_path, state_machine=ACCOUNTS) as db:
            await deposit(db, 1)

        with pytest.raises(aegis.ConfigError, match=r"files of a state machine.*start --state-machine.*--endpoints"):
            await aegis.open(tmp_path).start()
        quarantine(tmp_path, "now", is_to_change=True)
        async with aegis.open(tmp_path) as db:
            assert await db.count() == 0

    run(main())

    assert (tmp_path / "set-aside-now" / "machines" / "1" / "accounts.db").is_file()


def test_failed_start_raises_its_own_error_and_closes_no_unopened_machine(tmp_path):
    async def main():
        async with aegis.open(tmp_path / "data", state_machine=lambda: bank.Accounts(tmp_path / "accounts.db")):
            with pytest.raises(aegis.DirectoryInUse):
                await aegis.open(tmp_path / "data", state_machine=lambda: bank.Accounts(tmp_path / "other")).start()
        with pytest.raises(aegis.StorageError, match="move it away"):
            await aegis.open(tmp_path / "data", state_machine=lambda: bank.Accounts(tmp_path)).start()

    run(main())


def test_node_in_memory_keeps_a_temporary_directory_through_restarts():
    replicas = []

    async def main():
        machine = PerReplica(lambda replica: replicas.append(replica) or bank.accounts(replica))
        async with LocalCluster(1, state_machine=machine, **SHORT_LOG) as cluster:
            await deposit(db := cluster.client())
            await cluster.kill("n1")
            await cluster.start("n1")
            assert await db.query(bank.Balance("account 0")) == 1

    run(main())
    gc.collect()

    assert replicas == [aegis.ReplicaInfo(replicas[0].directory, "n1")] * 2
    assert not replicas[0].directory.exists()


def test_setting_names_a_factory(tmp_path):
    def opened(spec):
        (tmp_path / "aegis.toml").write_text(f"[node]\nstate_machine = '{spec}'\n")
        return aegis.open(tmp_path / "data", config=tmp_path / "aegis.toml")

    async def main():
        async with opened(f"{EXAMPLE}:accounts") as db:
            assert await db.call(bank.Deposit("ada", 5)) == 5

    run(main())

    with pytest.raises(aegis.ConfigError, match="has no function 'absent'"):
        opened(f"{EXAMPLE}:absent")
    with pytest.raises(aegis.ConfigError, match=r"name a function as package\.module:factory"):
        opened("accounts")


@pytest.mark.parametrize("options", [{"shared": True}, {"store": "disk"}], ids=["shared", "disk"])
def test_what_only_keys_and_classes_support_is_refused(tmp_path, options):
    with pytest.raises(aegis.ConfigError, match=r"state.machine"):
        run(aegis.open(tmp_path, state_machine=ACCOUNTS, **options).start())
