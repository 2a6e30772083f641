"""The scenario "slow-commands": a command blocks each leader that runs it for several election timeouts.

The first slow call may depose some leaders, but must be acknowledged after a few runs. The second one must start no
election, because the members have been told of the block. The third one meets the faults of one group.
"""

import asyncio
from random import Random
from typing import Any, Final

from msgspec.structs import replace

from aegis_replication._classes.api import call
from aegis_replication.errors import InvariantBroken, Unavailable
from aegis_replication.simulation.cluster import GROUP
from aegis_replication.simulation.driver import Options
from aegis_replication.simulation.host import running
from aegis_replication.simulation.instances import Wallet
from aegis_replication.simulation.network import CALM
from aegis_replication.simulation.plan import Plan
from aegis_replication.simulation.replication import RECOVERY_MS, ReplicationRun
from aegis_replication.simulation.subject import UserSubject
from aegis_replication.simulation.variants import Variant
from aegis_replication.simulation.workload import Ask
from aegis_replication.state_machine.sessions import IDLE_MS, SESSIONS_MAX

_ACKNOWLEDGED: Final = "a slow call is acknowledged after a few runs"
_POCKET: Final = "slow"  # of slow calls; the workload never draws this name
_TIMEOUT_MS: Final = 100  # the minimum election timeout


class SlowCommandRun(ReplicationRun):
    """A ReplicationRun on a Wallet, with a client that makes three slow calls. Their amounts are 1, 2 and 3."""

    counted = (*ReplicationRun.counted, "leader_blocked")

    def __init__(self, seed: int, options: Options) -> None:
        variant = Variant("slow-commands", "", "slow commands", 0.0, _light_plan)
        super().__init__(seed, options, UserSubject(Wallet, self._block_if_slow), variant)
        self._random = self.cluster.clock.random("slow calls")
        self._block_ms = self._random.uniform(4.0, 8.0) * _TIMEOUT_MS
        self._acknowledged: list[int] = []  # the amounts of slow calls
        self._caller = self.cluster.add_client(
            self.plan.clients + 1,
            None,
            timeout_ms=2.0 * _TIMEOUT_MS,
            on_result=lambda asked, result: self._acknowledged.append(asked.body.amount),
        )
        self._caller.is_patient = True

    def inject_faults(self) -> None:
        """Make two slow calls before the faults of ReplicationRun, and one during them."""
        self._call_and_wait(1, runs_max=self.plan.nodes + 1, may_elect=True)
        self.cluster.recover(within_ms=RECOVERY_MS)
        self._call_and_wait(2, runs_max=1, may_elect=False)
        self.cluster.clock.after(self._random.random() * self.plan.duration_ms, self._call_slowly, 3)
        super().inject_faults()

    def check(self) -> None:
        """Check also that each slow call has taken effect once, or at most once if its client has crashed."""
        amounts = dict(self.cluster.call(Wallet.contents)).get(_POCKET, [])
        if amounts not in (self._acknowledged, [1, 2, 3]):
            raise InvariantBroken(
                "a slow call takes effect once", f"{self._acknowledged} were acknowledged, and {amounts} were added"
            )
        super().check()

    def _call_slowly(self, amount: int) -> None:
        self._caller.ask(Ask(GROUP, call(Wallet.add, _POCKET, amount), ()))

    def _block_if_slow(self, command: Any) -> None:
        """Block the process that is running `command`, if that is a slow call."""
        if command.pocket == _POCKET:
            loop = asyncio.get_running_loop()
            (host,) = (each for each in running(self.cluster.hosts) if each.process.loop.as_asyncio is loop)
            host.process.block(self._block_ms)
            self.cluster.faults["leader_blocked"] += 1

    def _call_and_wait(self, amount: int, *, runs_max: int, may_elect: bool) -> None:
        """Make a slow call, and check its runs and the members' roles at each step until it is acknowledged."""
        cluster, runs_before = self.cluster, self.cluster.faults["leader_blocked"]

        def is_acknowledged() -> bool:
            if (runs := cluster.faults["leader_blocked"] - runs_before) > runs_max:
                raise InvariantBroken(_ACKNOWLEDGED, f"call {amount} has run {runs} times; the limit is {runs_max}")
            for host in () if may_elect else running(cluster.hosts):
                if (role := host.replica(GROUP).raft.role) not in ("leader", "follower"):
                    raise InvariantBroken("members wait out a reported block", f"{host.node} has become {role}")
            return amount in self._acknowledged

        self._call_slowly(amount)
        try:
            cluster.wait_until(is_acknowledged, f"answer to call {amount}", within_ms=RECOVERY_MS)
        except Unavailable as error:
            raise InvariantBroken(_ACKNOWLEDGED, str(error)) from None


def _light_plan(plan: Plan, _: Random) -> Plan:
    """Return a short plan in which sessions don't expire, and only the nemesis makes the network lose packets."""
    raft = plan.raft | {"election_timeout": (_TIMEOUT_MS, 2 * _TIMEOUT_MS), "heartbeat_interval": _TIMEOUT_MS / 3}
    plan = replace(plan, raft=raft, weather=CALM, sessions_max=SESSIONS_MAX, idle_ms=IDLE_MS)
    return replace(plan, groups=1, clients=2, duration_ms=2_000.0, may_upgrade=False)
