"""The command lines of the nodes of LocalProcesses."""

from aegis_replication._tools.harness.processes import LocalProcesses


def test_node_that_is_added_while_all_others_are_down_joins_through_them(tmp_path):
    cluster = LocalProcesses(tmp_path, count=2)
    addresses = ",".join(node.client_address for node in cluster.nodes.values())

    command = cluster.add("n3").command()

    assert command[command.index("--join") + 1] == addresses
