"""A replica passes requests to its services, and polls a service only while it has pending requests."""

import pytest

from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.admin import Members, Transfer, encode_admin
from aegis_replication._core.protocol.replies import Caller, Reply, reply_results
from tests.support.group_lab import GroupLab


class HeldService:
    """Keeps requests pending until `is_released` is set."""

    def __init__(self) -> None:
        self.callers: list[Caller] = []
        self.is_released = False
        self.polls = 0

    def on_request(self, body: bytes, caller: Caller, now_ms: float, replies: list[Reply]) -> None:
        self.callers.append(caller)

    def poll(self, now_ms: float, replies: list[Reply]) -> bool:
        self.polls += 1
        while self.is_released and self.callers:
            reply_results([self.callers.pop()], ["released"], replies)
        return bool(self.callers)

    def fail_pending(self, replies: list[Reply]) -> list[Caller]:
        callers, self.callers = self.callers, []
        return callers


@pytest.fixture
def cluster() -> GroupLab:
    made = GroupLab()
    made.elect()
    return made


@pytest.fixture
def service(cluster: GroupLab) -> HeldService:
    held = cluster.replica(cluster.leader)._services[wire.ACCESS] = HeldService()
    return held


def administer(cluster: GroupLab, request: Members | Transfer) -> None:
    cluster.ask(cluster.leader, encode_admin(request), kind=wire.ADMIN)
    cluster.run()


def test_every_routed_request_kind_has_a_service(cluster: GroupLab) -> None:
    assert set(cluster.replica(cluster.leader)._services) == set(wire.routed_to("group", "home"))


def test_service_is_polled_only_while_requests_are_pending(cluster: GroupLab, service: HeldService) -> None:
    administer(cluster, Members())
    assert service.polls == 0
    number = cluster.ask(cluster.leader, b"", kind=wire.ACCESS)
    cluster.run()

    service.is_released, service.polls = True, 0
    administer(cluster, Members())
    administer(cluster, Members())

    assert cluster.answer(number) == (wire.OK, "released")
    assert service.polls == 1


@pytest.mark.usefixtures("service")
def test_pending_callers_are_redirected_when_leadership_is_lost(cluster: GroupLab) -> None:
    number = cluster.ask(cluster.leader, b"", kind=wire.ACCESS)

    administer(cluster, Transfer())

    assert cluster.answer(number)[0] == wire.NOT_LEADER


def test_a_request_kind_without_a_service_is_invalid(cluster: GroupLab) -> None:
    del cluster.replica(cluster.leader)._services[wire.RESERVE]

    number = cluster.ask(cluster.leader, b"", kind=wire.RESERVE)
    cluster.run()

    assert cluster.answer(number) == (wire.INVALID, f"group 1 serves no requests of kind {wire.RESERVE}")
