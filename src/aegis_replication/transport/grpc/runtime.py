"""Starting grpc.aio in this process, and the options that servers and channels share."""

import os
import threading
from typing import Final

import grpc

from aegis_replication._base.greenlets import threads_are_greenlets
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

_FORK_SUPPORT_VARIABLE: Final = "GRPC_ENABLE_FORK_SUPPORT"

_lock: Final = threading.Lock()
_started_in_pid = 0  # the process that has started gRPC's threads; 0: none has


def check_process() -> None:
    """Raise ConfigError under gevent, and in a child that was forked while gRPC's threads ran."""
    if threads_are_greenlets():
        raise ConfigError("the gRPC transport needs real threads, and gevent has patched this process: use TCP")
    if _started_in_pid not in (0, os.getpid()):
        raise ConfigError(
            f"this process was forked from process {_started_in_pid} after it had used gRPC, which doesn't survive a "
            "fork: fork first, or start processes with multiprocessing's method 'spawn' or 'forkserver'"
        )


def start_grpc() -> None:
    """Start gRPC's threads, unless they run, for the rest of this process's life. Raises as `check_process`.

    By itself grpc.aio stops them when its last channel is collected, and blocks whichever thread collects it.
    """
    global _started_in_pid
    check_process()
    with _lock:
        if _started_in_pid:
            return
        _started_in_pid = os.getpid()
        # gRPC's handlers for forks can't save grpc.aio. They only block the parent, and write to standard error.
        was_set = _FORK_SUPPORT_VARIABLE in os.environ
        os.environ.setdefault(_FORK_SUPPORT_VARIABLE, "0")
        grpc.aio.init_grpc_aio()
        if not was_set:
            del os.environ[_FORK_SUPPORT_VARIABLE]
