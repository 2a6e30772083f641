"""The Node client etcd3. The checks are in node_client.js."""

import os
from pathlib import Path


def test_watch_lease_lock_stm_and_election_survive_kills(deployment, spawn):
    node = spawn("node", Path(__file__).with_name("node_client.js"), deployment.urls)
    node.wait_for("ready")

    for number in deployment.outages():
        os.write(node.process.stdin.fileno(), b"%d\n" % number)
        node.wait_for(f"passed {number}")
    node.process.stdin.close()

    node.wait_for("finished")
