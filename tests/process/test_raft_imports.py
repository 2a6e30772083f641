"""`aegis_replication.raft` loads the server only for RaftNode."""

import subprocess
import sys

PROGRAM = """
import sys
from aegis_replication import raft
from aegis_replication.raft import Raft, RaftConfig

assert not [name for name in sys.modules if name.startswith(("aegis_replication._server", "aegis_replication._client"))]
assert "RaftNode" in dir(raft)

import aegis_replication as aegis
from aegis_replication.raft import *

assert RaftNode is aegis.RaftNode
assert not hasattr(raft, "embed")
"""


def test_importing_raft_loads_neither_server_nor_client():
    assert subprocess.run([sys.executable, "-c", PROGRAM], check=False).returncode == 0
