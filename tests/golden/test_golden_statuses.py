"""Read the statuses of released nodes, and keep today's status readable for released clients."""

import asyncio
import json
from pathlib import Path

import msgspec
import pytest

from aegis_replication import LocalCluster, NodeStatus
from aegis_replication._core.protocol.status import decode_status, parse_status
from aegis_replication._server.observability.diagnosis import diagnose
from aegis_replication._server.observability.survey import SurveyedNode
from aegis_replication.errors import ProtocolError
from tests.support import variants, virtual_time
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401

CLUSTERS = [json.loads(line) for line in Path(__file__).with_name("statuses.jsonl").read_text().splitlines()]
released = pytest.mark.parametrize("reports", [pytest.param(each["reports"], id=each["release"]) for each in CLUSTERS])


def only_keys_of(expected, values):
    """Return `values` without the keys that `expected` lacks, at any depth."""
    if isinstance(expected, dict):
        return {key: only_keys_of(expected[key], values[key]) for key in expected}
    return values


def layout(values):
    """Return the keys of a status in their order, and the types of its values. A leader may be unknown."""
    if isinstance(values, dict):
        return [(key, layout(value)) for key, value in values.items() if key != "leader"]
    return type(values)


@released
def test_a_released_status_keeps_all_its_values(reports):
    for report in reports:
        decoded = decode_status(msgspec.msgpack.encode(report))

        assert only_keys_of(report, msgspec.to_builtins(decoded)) == report


@released
def test_diagnosis_finds_the_leader_of_released_nodes(reports):
    nodes = [SurveyedNode(report["node"], "", parse_status(report)) for report in reports]

    found = diagnose(nodes, None)

    assert found.leader == next(iter(reports[0]["groups"].values()))["leader"]
    assert sorted(row["role"] for row in found.rows) == ["follower", "follower", "leader"]
    assert [problem.text for problem in found.problems if "catalog" not in problem.text] == []
    assert [row["python"] for row in found.rows] == [report.get("python") for report in reports]


@variants.quick("6d7b90e1_1")
@pytest.mark.parametrize("released", [pytest.param(each["reports"][0], id=each["release"]) for each in CLUSTERS[2:]])
def test_a_node_sends_the_fields_that_released_clients_read(released):
    is_sharded = "0" in released["groups"]

    async def report():
        async with LocalCluster(3, seed=1, **({"shards": 2} if is_sharded else {})) as cluster:
            db = cluster.client()
            await db.put("key", "value")
            if is_sharded:
                await db.crdt("visits", "GCounter").increment()
            await asyncio.sleep(1)
            return (await db.status())[0].report, cluster.nodes["n1"].status()

    for values in virtual_time.run(report()):
        assert layout(only_keys_of(released, values)) == layout(released)
        assert ("objects" in values, "activity" in values) == (is_sharded, False)
        assert all(group.get("transactions", {}) is not None for group in values["groups"].values())


def test_fields_and_roles_of_a_newer_release_are_tolerated():
    report = {"node": "n1", "new": [1], "disk": {"new": 2}, "groups": {"1": {"role": "witness", "new": {}}}}

    status = NodeStatus("host:1", report)

    assert (status.node, status.role, status.object_count, status.has_object_changes) == ("n1", "witness", 0, False)


@pytest.mark.parametrize("body", [b"", b"\xc0", msgspec.msgpack.encode({"groups": {"1": {"term": "one"}}})])
def test_a_malformed_status_raises_protocol_error(body):
    with pytest.raises(ProtocolError, match="malformed status"):
        decode_status(body)
