"""Make gRPC the default transport of every Python process with this folder in PYTHONPATH, for `make test-grpc`."""

import os
import sys

os.environ["AEGIS_TRANSPORT__KIND"] = "grpc"

if "aegis_replication._tools.verify.faulty_node" not in sys.orig_argv:  # it replaces the clock before it imports a node
    from aegis_replication import sync
    from aegis_replication._server import local
    from aegis_replication.transport.kinds import SCHEMES

    SCHEMES.update(dict.fromkeys(SCHEMES, "grpc"))
    for module in (local, sync):
        module.open.__kwdefaults__["transport"] = "grpc"
