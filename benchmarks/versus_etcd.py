"""Compare the durable writes of three nodes with those of three etcd servers, using load generators.

The clusters take turns on loopback and on the same disk. Each is loaded at its leader by a generator in a separate
process, with one connection per client, one request in flight on each, and values of 256 bytes.

etcd is loaded with h2load, which posts one fixed gRPC PutRequest. It therefore overwrites one key, while our load
writes many. Afterwards, etcd's Raft index must have grown by the number of requests.

    python benchmarks/versus_etcd.py [--clients 1,64,256] [--rounds 3] [--seconds 5] [-o json]

Needs etcd and h2load (Debian: nghttp2-client) on PATH.
"""

import argparse
import json
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from helpers.peers import Etcd

from aegis_replication._tools.bench.kv import KvBench, run_kv


def put_request(key: bytes, value: bytes) -> bytes:
    """etcdserverpb.PutRequest{key, value} with gRPC's prefix (not compressed, length)."""

    def field(number: int, data: bytes) -> bytes:
        size, length = len(data), b""
        while True:
            size, low = size >> 7, size & 0x7F
            length += bytes([low | 0x80 if size else low])
            if not size:
                return bytes([number << 3 | 2]) + length + data

    message = field(1, key) + field(2, value)
    return b"\0" + len(message).to_bytes(4, "big") + message


def load_etcd(etcd: Etcd, clients: int, seconds: float, value_bytes: int) -> dict[str, float]:
    """Load the leader with h2load, and return writes a second, latency and CPU seconds per thousand writes."""
    (host, port), (_, index_before) = etcd.host_and_port(), etcd.raft_position()
    body = etcd.directory / "body"
    body.write_bytes(put_request(b"k" * 12, b"v" * value_bytes))
    command = ["h2load", "-d", str(body), "-H", "content-type: application/grpc", "-H", "te: trailers", "-m", "1"]
    command += ["-c", str(clients), f"http://{host}:{port}/etcdserverpb.KV/Put"]
    h2load(command, clients * 20)
    # h2load counts reliably only in runs with a fixed number of requests, so a short run determines that number.
    count = max(int(h2load(command, clients * 50)["writes_per_second"] * seconds / clients), 1) * clients
    cpu_before = etcd.cpu_seconds()
    measured = h2load(command, count)
    cpu = etcd.cpu_seconds() - cpu_before
    grown, sent = etcd.raft_position()[1] - index_before, clients * 70 + count
    if grown < sent:
        raise SystemExit(f"etcd's raft index grew by {grown}, but {sent} writes were sent")
    return {**measured, "server_cpu_s_per_1000": cpu / count * 1000}


def h2load(command: list[str], count: int) -> dict[str, float]:
    """Send `count` requests, and return their rate and latency."""
    output = subprocess.run(
        [*command, "-n", str(count)], check=True, capture_output=True, text=True, timeout=300
    ).stdout
    finished = re.search(r"finished in ([\d.]+)(us|ms|s), ([\d.]+) req/s", output)
    outcome = re.search(r"(\d+) total, \d+ started, \d+ done, (\d+) succeeded", output)
    mean = re.search(r"time for request:\s+\S+\s+\S+\s+([\d.]+)(us|ms|s)", output)
    if not finished or not outcome or outcome[1] != outcome[2]:
        raise SystemExit(f"h2load did not succeed with every request:\n{output}")
    scale = {"us": 0.001, "ms": 1.0, "s": 1000.0}
    return {"writes_per_second": float(finished[3]), "p50_ms": float(mean[1]) * scale[mean[2]] if mean else 0.0}


def run_etcd(clients: int, seconds: float, value_bytes: int, directory: Path | None) -> dict[str, float]:
    """Start an etcd cluster, and load it once."""
    with tempfile.TemporaryDirectory(prefix="versus-etcd-", dir=directory) as place, Etcd(Path(place)) as etcd:
        return load_etcd(etcd, clients, seconds, value_bytes)


def run_ours(
    options: argparse.Namespace, clients: int, *, loop: str | None = None, pipeline: int = 1
) -> dict[str, Any]:
    """One fresh cluster of ours, loaded once."""
    bench = KvBench(
        clients=clients,
        seconds=options.seconds,
        value_bytes=options.value_bytes,
        keys=options.keys,
        directory=options.data,
        loop=loop or options.loop,
        pipeline=pipeline,
    )
    return run_kv(bench)


def compare(options: argparse.Namespace) -> dict[str, Any]:
    """All rounds, and the medians and ratios."""
    rows = []
    for clients in options.clients:
        etcd_runs, our_runs = [], []
        for round_number in range(options.rounds):
            etcd = run_etcd(clients, options.seconds, options.value_bytes, options.data)
            ours = run_ours(options, clients)
            print(
                f"clients {clients:4d} round {round_number + 1}: etcd {etcd['writes_per_second']:9.0f} w/s "
                f"{etcd['server_cpu_s_per_1000']:.3f} cpu s/1000 · ours {ours['writes_per_second']:9.0f} w/s "
                f"{ours['server_cpu_s_per_1000']:.3f} cpu s/1000 (generator {ours['generator_cpu']:.2f} of a core)",
                file=sys.stderr,
            )
            etcd_runs.append(etcd)
            our_runs.append(ours)
        rows.append(summarise(clients, etcd_runs, our_runs))
    pipelined = run_ours(options, options.pipeline_clients, pipeline=16)
    plain = run_ours(options, 64, loop="asyncio")
    return {
        "rounds": options.rounds,
        "value_bytes": options.value_bytes,
        "keys": options.keys,
        "note": f"etcd overwrites one key, ours writes {options.keys:,} keys",
        "rows": rows,
        "pipelined_16": brief(pipelined),
        "plain_asyncio_64": brief(plain),
    }


def median(runs: list[dict[str, Any]], key: str) -> float:
    """The middle run's figure."""
    return statistics.median(run[key] for run in runs)


def brief(figures: dict[str, Any]) -> dict[str, Any]:
    """What matters of a run of ours."""
    keys = (
        "writes_per_second",
        "clients",
        "pipeline",
        "p50_ms",
        "p99_ms",
        "server_cpu_s_per_1000",
        "generator_cpu",
        "loop",
    )
    return {key: figures[key] for key in keys}


def summarise(clients: int, etcd: list[dict[str, Any]], ours: list[dict[str, Any]]) -> dict[str, Any]:
    """Medians of both, and ratios of the medians."""
    row = {"clients": clients}
    for name, runs in (("etcd", etcd), ("ours", ours)):
        for key in ("writes_per_second", "server_cpu_s_per_1000", "p50_ms"):
            row[f"{name}_{key}"] = round(median(runs, key), 5)
    row["ours_p99_ms"] = median(ours, "p99_ms")
    row["generator_cpu"] = median(ours, "generator_cpu")
    row["generator_bound"] = any(run["generator_bound"] for run in ours)
    row["writes_ratio"] = round(row["ours_writes_per_second"] / row["etcd_writes_per_second"], 2)
    row["cpu_ratio"] = round(row["etcd_server_cpu_s_per_1000"] / row["ours_server_cpu_s_per_1000"], 2)
    return row


def show(result: dict[str, Any]) -> None:
    """A table for people."""
    print("clients   etcd w/s   ours w/s  ratio  etcd cpu  ours cpu  ratio  p99 ms")
    for row in result["rows"]:
        print(
            f"{row['clients']:>7} {row['etcd_writes_per_second']:>10.0f} {row['ours_writes_per_second']:>10.0f} "
            f"{row['writes_ratio']:>6.2f} {row['etcd_server_cpu_s_per_1000']:>9.4f} "
            f"{row['ours_server_cpu_s_per_1000']:>9.4f} {row['cpu_ratio']:>6.2f} {row['ours_p99_ms']:>7.2f}"
        )
    for name in ("pipelined_16", "plain_asyncio_64"):
        run = result[name]
        speed, cpu = run["writes_per_second"], run["server_cpu_s_per_1000"]
        print(f"{name}: {speed:.0f} w/s, p99 {run['p99_ms']} ms, {cpu} cpu s/1000")
    print(f"cpu: CPU seconds of all three servers per 1000 writes. {result['note']}.")


def main() -> None:
    """Parse, check what is needed, run, print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--clients", type=lambda text: [int(part) for part in text.split(",")], default=[1, 64, 256])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--value-bytes", type=int, default=256)
    parser.add_argument("--keys", type=int, default=10_000, help="how many keys our load writes")
    parser.add_argument("--pipeline-clients", type=int, default=64)
    parser.add_argument("--loop", default="auto")
    parser.add_argument("--data", type=Path, default=None, help="where the data directories go (a real disk)")
    parser.add_argument("-o", "--output", choices=["table", "json"], default="table")
    options = parser.parse_args()
    missing = [tool for tool in ("etcd", "h2load") if shutil.which(tool) is None]
    if missing:
        raise SystemExit(f"missing: {', '.join(missing)}: apt-get install etcd-server nghttp2-client")
    result = compare(options)
    if options.output == "json":
        print(json.dumps(result, indent=2))
    else:
        show(result)


if __name__ == "__main__":
    main()
