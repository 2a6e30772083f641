"""The controls for second clusters, and for the order of a client's writes."""

from aegis_replication._client.rpc.writer import Writer
from aegis_replication._core.consensus.bootstrap import Bootstrap
from aegis_replication._server.node.displacement import Displacement
from aegis_replication.simulation.mutants.mutant import instead
from tests.lifecycle.controls.control import TWO_SHARDS, Control, off
from tests.lifecycle.invariants import ONE_LEADER
from tests.lifecycle.plan import ENGINES
from tests.lifecycle.procedures.second_clusters import EMPTIED_WAIT, OLD_NODES_REFUSE
from tests.lifecycle.workloads.order import IN_ORDER

_ONE_ANSWER_IS_ENOUGH = instead(Bootstrap, "has_all_reports", lambda guard, _: bool(guard._reported_nodes))
_UNORDERED = [off(Writer, "_needs_order", False)]

CONTROLS = {
    # The emptied nodes reuse the first terms, which is noticed before a client reaches them.
    "empty_founders_stop_waiting": Control([_ONE_ANSWER_IS_ENOUGH], ONE_LEADER, "keys", "empty_majority", founders=3),
    "sole_founder_ignores_its_members": Control(
        [off(Displacement, "on_called")], EMPTIED_WAIT, "keys", "join_two empty_first_node"
    ),
    "old_nodes_ignore_a_recovery": Control(
        [off(Displacement, "on_refused")], OLD_NODES_REFUSE, "keys", "boot_old_nodes", founders=3
    ),
    "abandoned_write_is_overtaken": Control(_UNORDERED, IN_ORDER, "order", "wait wait"),
    "abandoned_command_is_overtaken": Control(
        _UNORDERED, IN_ORDER, "order", "wait wait", state_machine=ENGINES[1], **TWO_SHARDS
    ),
}
