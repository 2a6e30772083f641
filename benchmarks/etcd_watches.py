"""Compare the CPU time of watches in the etcd gateway and its three durable nodes with that in three etcd servers.

The two take turns on this machine, and each figure is the sum over all of their processes. The watches are either on
one stream, as in the Go client, or on one stream each, as in jetcd. Prints the medians as a table.

* Events: 200 watches on one key. Each put of 256 bytes is sent when all have received the previous one.
* Idle: 3,000 watches on different keys, less the CPU time of the servers without watches.

    python benchmarks/etcd_watches.py [--rounds 1] [--puts 150] [--seconds 10]
"""

import argparse
import asyncio
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import product
from pathlib import Path

import grpc
from etcd_gateway import etcd, gateway
from helpers.peers import Etcd
from helpers.usage import cpu_seconds

from aegis_replication._gateway.schema import pb

BUSY_WATCHES, IDLE_WATCHES = 200, 3_000
LAYOUTS = {"one stream": True, "a stream each": False}


@asynccontextmanager
async def watching(channel: grpc.aio.Channel, keys: list[bytes], is_shared: bool) -> AsyncIterator[list]:
    """Watch each key during the block, and provide each watch's stream."""
    connect = channel.stream_stream(
        "/etcdserverpb.Watch/Watch", pb.WatchRequest.SerializeToString, pb.WatchResponse.FromString
    )
    streams = []
    for key in keys:
        streams.append(streams[0] if streams and is_shared else connect())
        await streams[-1].write(pb.WatchRequest(create_request={"key": key}))
        if (response := await streams[-1].read()).canceled:
            raise SystemExit(f"a watch was refused: {response.cancel_reason}")
    yield streams
    for stream in streams:
        stream.cancel()


async def measure(address: str, pids: list[int], puts: int, seconds: float) -> dict[str, float]:
    """Return the figures of one server, by the label of their row."""

    def used() -> float:
        return sum(map(cpu_seconds, pids))

    async def idle_percent() -> float:
        before = used()
        await asyncio.sleep(seconds)
        return 100 * (used() - before) / seconds

    figures = {}
    async with grpc.aio.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
        put = channel.unary_unary("/etcdserverpb.KV/Put", pb.PutRequest.SerializeToString, pb.PutResponse.FromString)
        for layout, is_shared in LAYOUTS.items():
            async with watching(channel, [b"key"] * BUSY_WATCHES, is_shared) as streams:
                before = used()
                for _ in range(puts):
                    revision = (await put(pb.PutRequest(key=b"key", value=bytes(256)))).header.revision
                    for stream in streams:
                        if [event.kv.mod_revision for event in (await stream.read()).events] != [revision]:
                            raise SystemExit(f"a watch missed revision {revision}")
                figures[f"CPU per event and watch, {layout} (µs)"] = 1e6 * (used() - before) / puts / BUSY_WATCHES
        figures["no watches (% of a core)"] = base = await idle_percent()
        for layout, is_shared in LAYOUTS.items():
            async with watching(channel, [b"service/%d" % each for each in range(IDLE_WATCHES)], is_shared) as streams:
                figures[f"added by idle watches, {layout} (% of a core)"] = await idle_percent() - base
                if is_shared:
                    await put(pb.PutRequest(key=b"key"))
                    began = time.perf_counter()
                    await streams[0].write(pb.WatchRequest(progress_request={}))
                    await streams[0].read()
                    figures["a progress request on that stream (ms)"] = 1e3 * (time.perf_counter() - began)
    return figures


def main() -> None:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--puts", type=int, default=150)
    parser.add_argument("--seconds", type=float, default=10)
    options = parser.parse_args()
    if not Etcd.is_installed():
        raise SystemExit("not on PATH: etcd: run `make bench-gateway`")
    rows = defaultdict(lambda: defaultdict(list))
    with asyncio.Runner() as runner:
        for number, server in product(range(options.rounds), (etcd, gateway)):
            print(f"round {number + 1}: {server.__name__}", file=sys.stderr)
            with tempfile.TemporaryDirectory() as directory, server(Path(directory)) as (address, pids):
                for label, figure in runner.run(measure(address, pids, options.puts, options.seconds)).items():
                    rows[label][server].append(figure)
    print("| figure | gateway | etcd | ratio |\n| --- | ---: | ---: | ---: |")
    for label, figures in rows.items():
        ours, theirs = (statistics.median(figures[server]) for server in (gateway, etcd))
        print(f"| {label} | {ours:,.1f} | {theirs:,.1f} | {'' if '%' in label else f'{ours / theirs:.1f}'} |")


if __name__ == "__main__":
    main()
