"""Starting grpc.aio in this process, and the options that servers and channels share."""

import functools
import os
from typing import Final

import grpc

from aegis_replication.errors import ConfigError
from aegis_replication.transport.grpc.messages import MESSAGE_BYTES

OPTIONS: Final = (
    ("grpc.max_receive_message_length", MESSAGE_BYTES),
    ("grpc.compression_enabled_algorithms_bitset", 1),  # none: a small message must not become a large one
    # A fixed window bounds what a stream holds unread, and how much bulk a heartbeat can find before it.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 2 * MESSAGE_BYTES),
    ("grpc.enable_channelz", 0),
)


def start_grpc() -> None:
    """Start gRPC's threads unless they run. Raises ConfigError in a child that was forked while they ran."""
    if (process := _start_once()) != os.getpid():
        raise ConfigError(
            f"this process was forked from process {process} after that had used gRPC, which doesn't survive a fork: "
            "fork first, or start processes with multiprocessing's method 'spawn' or 'forkserver'"
        )


@functools.cache
def _start_once() -> int:
    """Start gRPC's threads for the rest of this process's life, and return its number.

    By itself grpc.aio stops them when its last channel is collected, and blocks whichever thread collects it.
    """
    grpc.aio.init_grpc_aio()
    return os.getpid()
