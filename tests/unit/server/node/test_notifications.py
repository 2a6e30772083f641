"""A node reports each change of state once, and nothing else."""

import logging

import msgspec
import pytest

from aegis_replication._core.consensus.configuration import Configuration
from aegis_replication._core.replica.effects import ConfigurationChanged, Effects, RoleChanged
from aegis_replication._server.node.notifications import Notifications


def effects(*changes: RoleChanged, configurations: tuple[ConfigurationChanged, ...] = ()) -> Effects:
    return msgspec.structs.replace(Effects(), changes=[*changes], configurations=[*configurations])


def test_rediscovering_the_same_leader_is_not_counted_as_a_leader_change(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    notifications = Notifications("n1")

    notifications.tell(effects(RoleChanged(1, 1, "candidate", None, "it was silent")))
    notifications.tell(effects(RoleChanged(1, 1, "follower", "n2", "n2 leads")))
    notifications.tell(
        effects(RoleChanged(1, 1, "follower", None, "n2 is lost"), RoleChanged(1, 1, "follower", "n2", "back"))
    )
    notifications.tell(effects(RoleChanged(1, 2, "leader", "n1", "won")))

    assert (notifications.elections, notifications.leader_changes) == ({1: 1}, {1: 2})
    assert [record.getMessage() for record in caplog.records][:2] == [
        "group=1 node=n1 term=1 role=candidate leader=none: it was silent",
        "group=1 node=n1 term=1 role=follower leader=n2: n2 leads",
    ]
    assert len(caplog.records) == 5


def test_membership_changes_are_logged_but_address_changes_are_not(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    notifications = Notifications("n1")
    one = Configuration(("n1",))

    for index, configuration in enumerate(
        [one, msgspec.structs.replace(one, addresses={"n1": "h:1"}), Configuration(("n1",), learners=("n2",))]
    ):
        notifications.tell(effects(configurations=(ConfigurationChanged(1, index, configuration),)))

    assert [record.getMessage() for record in caplog.records] == [
        "group=1 node=n1 index=0 voters=n1 outgoing= learners= lease_ms=0: current membership",
        "group=1 node=n1 index=2 voters=n1 outgoing= learners=n2 lease_ms=0: current membership",
    ]


@pytest.mark.parametrize(
    ("joins", "said"), [(True, "waiting to be added to a cluster"), (False, "it will bootstrap a cluster")]
)
def test_node_with_empty_configuration_logs_why_it_waits(
    joins: bool, said: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)

    Notifications("n1", joins=joins).tell(effects(configurations=(ConfigurationChanged(1, 0, Configuration(())),)))

    assert said in caplog.text


def test_observers_receive_only_role_changes() -> None:
    notifications, heard = Notifications("n1"), list[object]()
    notifications.observers.append(heard.append)
    change = RoleChanged(1, 1, "leader", "n1", "won")

    notifications.tell(effects(change, configurations=(ConfigurationChanged(1, 0, Configuration(("n1",))),)))

    assert heard == [change]
