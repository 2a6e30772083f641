"""Telling systemd when a node is ready, by the protocol of sd_notify(3)."""

import asyncio
import logging
import os
import socket
from collections.abc import Callable
from typing import Final

from aegis_replication._core.replica.stalls import PATIENCE_TIMEOUTS
from aegis_replication._server.node import Node
from aegis_replication.cli.unported import refuse_on_windows

log = logging.getLogger("aegis.node")

_POLL_SECONDS: Final = 0.05
_LATE_POLL_SECONDS: Final = 1.0  # once the node is unlikely to be ready soon


class ServiceManager:
    """The program that listens at NOTIFY_SOCKET, if there is one.

    The variable is removed from the environment, so that no child process speaks for the node.
    """

    def __init__(self) -> None:
        self._address = os.environ.pop("NOTIFY_SOCKET", "")
        if self._address:
            refuse_on_windows("notifying systemd", "unset NOTIFY_SOCKET")
        self._last_message = ""
        self._has_warned = False

    async def report_start(self, current_node: Callable[[], Node]) -> None:
        """Report why a started node isn't ready, until it is. The node is replaced if it joins its peers.

        The start ends when the node is ready, so that a rolling restart waits for it to catch up. It also ends if a
        replica is stalled, or if the node waits in vain, mostly for a majority: the other nodes may be started only
        after this one. It doesn't end while the node can't open most of its shards, so that a deploy stops here.
        """
        now = asyncio.get_running_loop().time
        last_progress, has_started = now(), False
        while self._address:
            node = current_node()
            checks = node.readiness()
            problem = next(filter(None, checks.values()), "")
            if node.is_catching_up:
                last_progress = now()
            patience_seconds = PATIENCE_TIMEOUTS * node.options.config.election_timeout_max_ms / 1000.0
            is_in_vain = bool(checks.get("progress")) or now() - last_progress >= patience_seconds
            has_started = has_started or not problem or (is_in_vain and not node.has_failed_shards)
            status = f"not ready: {' '.join(problem.split())}" if problem else "ready"
            if self._send(f"STATUS={status}\n" + ("READY=1\n" if has_started else "")) and not problem:
                return
            await asyncio.sleep(_LATE_POLL_SECONDS if has_started or is_in_vain else _POLL_SECONDS)

    def _send(self, message: str) -> bool:
        """Send `message` unless it was the last one, and return whether the manager has it."""
        if message == self._last_message:
            return True
        address = f"\0{self._address[1:]}" if self._address.startswith("@") else self._address
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
                channel.setblocking(False)
                channel.sendto(message.encode(errors="replace"), address)
        except OSError as error:
            if not self._has_warned:
                log.warning("can't notify the service manager at NOTIFY_SOCKET=%s: %s", self._address, error)
            self._has_warned = True
            return False
        self._last_message = message
        return True
