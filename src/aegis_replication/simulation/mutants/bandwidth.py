"""Mutants of the rules that tell a congested link from a silent peer."""

from typing import Any

from aegis_replication._core.consensus import replica_state
from aegis_replication._core.consensus.follower import Follower
from aegis_replication._core.consensus.leader import Leader
from aegis_replication._core.consensus.replication import Replication
from aegis_replication.simulation.mutants.mutant import MutantGroup, around, instead, replaced
from aegis_replication.transport import bursts

bugs = MutantGroup(scenario="bandwidth")


def _without_congestion(method: Any, role: Follower | Leader) -> Any:
    """Call a method of a role as if no link were congested."""
    with replaced(role.state, "congested_ms", {}):
        return method(role)


bugs.add(
    "follower_ignores_congestion",
    "a follower gives up on a leader whose heartbeats wait on a congested link",
    around(Follower, "has_fresh_leader", _without_congestion),
)
bugs.add(
    "leader_ignores_congestion",
    "a leader steps down while its heartbeats wait on congested links",
    around(Leader, "_reason_to_step_down", _without_congestion),
)


@bugs.around(Replication, "on_heartbeat")
def resent_on_congested_link(on_heartbeat: Any, replication: Replication) -> None:
    """A leader sends entries again that are still on their way over a congested link."""
    with replaced(replication._state, "congested_ms", {}):
        on_heartbeat(replication)


bugs.add(
    "congestion_excuses_for_ever",
    "a follower waits for a silent leader for as long as their link is congested",
    instead(replica_state, "CONGESTED_TIMEOUT_MS", float("inf")),
)
bugs.add(
    "only_large_packets_announced",
    "a node fills its link with many small values without warning its peers",
    instead(bursts, "BURST_BYTES", float("inf")),
)
bugs.add(
    "never_resent_on_congested_link",
    "a leader sends a returning follower nothing for as long as its link is congested",
    instead(Replication, "_may_be_in_transit", lambda *_: True),
)
