"""A program that uses gRPC on several event loops and threads, forks, and ends without closing its node."""

import asyncio
import logging
import os
import sys
import warnings

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication.errors import ConfigError

HUNG_SECONDS = 60.0


async def count(address: str) -> None:
    """Add 20 to a number."""
    async with aegis.connect(f"grpc://{address}", timeout=HUNG_SECONDS) as db:
        for _ in range(20):
            await db.increment("count")


def count_in_child(address: str) -> None:
    """Print the error that a forked child gets when it tries to increment."""
    warnings.simplefilter("ignore", DeprecationWarning)  # Python's own, of a fork beside threads
    if child := os.fork():
        assert os.waitpid(child, 0)[1] == 0
        return
    try:
        asyncio.run(count(address))
    except ConfigError as error:
        print(error, flush=True)
    sys.exit()


def main(address: str) -> None:
    """Run a node at `address` in one thread, and its clients in others."""
    logging.getLogger("aegis.node").setLevel(logging.ERROR)  # a busy machine causes warnings
    sync.open(None, listen=address, transport="grpc", own_thread=True).__enter__()
    db = sync.connect(f"grpc://{address}", timeout=HUNG_SECONDS)
    db.increment("count")
    for _ in range(2):
        asyncio.run(count(address))
        count_in_child(address)
    print(db.increment("count"), "google.protobuf" in sys.modules)


if __name__ == "__main__":
    main(sys.argv[1])
