"""Compare the calls a second of the etcd gateway, in front of three durable nodes, with those of three etcd servers.

The two take turns on this machine. h2load (Debian: nghttp2-client) repeats one request on one key with a value of 256
bytes, with one request in flight on each connection. etcd is called at its leader. Prints the medians as a table.

    python benchmarks/etcd_gateway.py [--clients 1,64] [--rounds 3] [--seconds 3]
"""

import argparse
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import product
from pathlib import Path

from helpers.peers import Etcd

from aegis_replication._gateway.json_codec import format_response
from aegis_replication._gateway.schema import pb
from aegis_replication._tools.harness.processes import LocalProcesses, free_ports

REQUESTS = {"Put": pb.PutRequest(key=b"key", value=bytes(256)), "Range": pb.RangeRequest(key=b"key")}
REPLY_BYTES_MIN = {"Put": 20, "Range": 256}  # a failed gRPC call has the HTTP status 200 too, but no body


@contextmanager
def etcd(directory: Path) -> Iterator[tuple[str, list[int]]]:
    """Run three etcd servers, and provide the leader's address and the process ids."""
    with Etcd(directory) as servers:
        yield "{}:{}".format(*servers.host_and_port()), servers.pids


@contextmanager
def gateway(directory: Path) -> Iterator[tuple[str, list[int]]]:
    """Run three nodes and a gateway, and provide the gateway's address and the process ids."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with LocalProcesses(directory) as cluster:
        cluster.start()
        cluster.wait_leader()
        command = [sys.executable, "-m", "aegis_replication.cli.main", "gateway", "etcd", "--listen", address]
        command += ["--endpoints", cluster.endpoints]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
            try:
                if "serving" not in (line := process.stdout.readline()):
                    raise SystemExit(line)
                yield address, [process.pid, *(node.pid for node in cluster.nodes.values())]
            finally:
                process.terminate()


def measure(address: str, body: Path, call: str, protocol: str, clients: int, seconds: float) -> float:
    """Return the calls a second. A short first run warms up, and determines the number of calls."""
    command = ["h2load", "-d", str(body), "-c", str(clients), "-m", "1"]
    if protocol == "gRPC":
        message = REQUESTS[call].SerializeToString()
        body.write_bytes(len(message).to_bytes(5, "big") + message)
        command += ["-H", "content-type: application/grpc", "-H", "te: trailers"]
        command += [f"http://{address}/etcdserverpb.KV/{call}"]
    else:
        body.write_bytes(format_response(REQUESTS[call]))
        command += ["--h1", f"http://{address}/v3/kv/{call.lower()}"]

    def rate(count: int) -> float:
        output = subprocess.run([*command, "-n", str(count)], check=True, capture_output=True, text=True).stdout
        if (
            f" {count} 2xx" not in output
            or int(re.search(r"\((\d+)\) data", output)[1]) < count * REPLY_BYTES_MIN[call]
        ):
            raise SystemExit(f"some calls failed:\n{output}")
        return float(re.search(r"([\d.]+) req/s", output)[1])

    return rate(max(int(rate(100 + 10 * clients) * seconds), clients))


def main() -> None:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", default="1,64")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3)
    options = parser.parse_args()
    if missing := [name for name in ("etcd", "h2load") if not shutil.which(name)]:
        raise SystemExit(f"not on PATH: {', '.join(missing)}: install nghttp2-client, and run `make bench-gateway`")
    rows, rates = list(product(REQUESTS, ("gRPC", "JSON"), map(int, options.clients.split(",")))), defaultdict(list)
    for number, server in product(range(options.rounds), (etcd, gateway)):
        print(f"round {number + 1}: {server.__name__}", file=sys.stderr)
        with tempfile.TemporaryDirectory() as directory, server(Path(directory)) as (address, _):
            for row in rows:
                rates[server, row].append(measure(address, Path(directory, "body"), *row, options.seconds))
    print("| call | protocol | connections | gateway | etcd | ratio |\n| --- | --- | ---: | ---: | ---: | ---: |")
    for row in rows:
        ours, theirs = (statistics.median(rates[server, row]) for server in (gateway, etcd))
        print(f"| {' | '.join(map(str, row))} | {ours:,.0f} | {theirs:,.0f} | {ours / theirs:.2f} |")


if __name__ == "__main__":
    main()
