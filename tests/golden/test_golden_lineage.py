"""The id of the cluster that an intervention has replaced keeps its encoding."""

import json
from pathlib import Path

from aegis_replication._core.consensus.configuration import Configuration, Intervention, decode_configuration

GOLDEN = json.loads(Path(__file__).with_name("lineage-16.json").read_text())


def test_replaced_cluster_id_is_read_and_written_as_released():
    stored = bytes.fromhex(GOLDEN["configuration"])
    note = Intervention("recovered", "n1", 1_790_000_000_000, 2, 30, "without n2", replaced_origin=2**63 + 7)
    configuration = Configuration(("n1",), format=16, origin=9, interventions=(note,))

    assert (decode_configuration(stored), configuration.encode()) == (configuration, stored)
