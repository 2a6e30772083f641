"""The status names the members that advertise the same client address."""

from aegis_replication._core.protocol.status import GroupStatus, StatusReport
from aegis_replication._server.observability.diagnosis import diagnose
from aegis_replication._server.observability.survey import StatusSurvey

SHARED = {"n1": "db1:7480", "n2": "db1:7480", "n3": "db3:7480"}
NOTE = (
    "n1, n2 all advertise db1:7480, so clients may not find the leader: give each node its own address in --listen, "
    "--advertise and --peer-advertise"
)


def survey(advertised, endpoints, voters=("n1", "n2", "n3")):
    """Return the nodes that a survey finds from `endpoints`. The node nX listens at dbX:7480, and n1 leads."""

    def report(name):
        home = GroupStatus(role="leader" if name == "n1" else "follower", leader="n1", voters=list(voters))
        others = {node: address for node, address in advertised.items() if node != name}
        return StatusReport(name, groups={"1": home}, client_address=advertised[name], addresses=others)

    found = StatusSurvey(endpoints)
    while found.waiting:
        found.add([report(f"n{address[2]}") for address in found.waiting])
    return found.nodes()


def test_shared_address_is_a_note_and_no_problem():
    found = diagnose(survey(SHARED, ["db1:7480", "db2:7480"]), None)

    assert (found.notes, found.problems) == ([NOTE], [])


def test_member_that_is_hidden_by_a_shared_address_is_not_called_disconnected():
    nodes = survey(SHARED, ["db1:7480"])

    assert {node.name: str(node.error) for node in nodes if node.error} == {
        "n2": "it advertises db1:7480, like another node"
    }
    assert NOTE in diagnose(nodes, None).notes


def test_address_of_a_removed_node_may_be_reused():
    assert diagnose(survey(SHARED, ["db1:7480"], voters=["n1", "n3"]), None).notes == []


def test_nodes_that_advertise_nothing_share_no_address():
    nodes = survey(dict.fromkeys(SHARED, ""), ["db1:7480", "db2:7480", "db3:7480"])

    assert diagnose(nodes, None).notes == []
