"""The commands `aegis lock` and `aegis elect`."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from typing import Annotated, Final

from cyclopts import App, Parameter

from aegis_replication._base import clock
from aegis_replication._client.locks.election import Leader
from aegis_replication._client.locks.lock import Held
from aegis_replication.cli.loops import run
from aegis_replication.cli.options import examples
from aegis_replication.cli.output import print_bytes, print_json, text_or_base64
from aegis_replication.cli.target import CLIENT_OPTIONS, TARGET, ClientOptions, Target
from aegis_replication.errors import InvalidArgument, LeaseLost

app = App(name="lock", help_epilogue=examples("aegis lock nightly --wait 0 -- ./report.sh"))
elect_app = App(name="elect", help_epilogue=examples("aegis elect scheduler", "aegis elect scheduler --observe"))

_CHECK_SECONDS: Final = 0.02
# The remaining shares of the ttl at which a command gets SIGTERM and SIGKILL.
_TERMINATE_SHARE: Final = 0.3
_KILL_SHARE: Final = 0.1


@app.default
def lock(
    name: str, /, *command: str, slots: int = 1, ttl: float = 10.0, wait: float | None = None, target: Target = TARGET
) -> int:
    """Run COMMAND while holding the lock NAME, and exit with the exit code of COMMAND.

    If the lock is not acquired or is lost, the exit code is 5.

    Parameters
    ----------
    name
        The name of the lock.
    command
        The program and its arguments, after --. The program receives the fencing token in AEGIS_FENCING_TOKEN, and is
        stopped before the lock can expire.
    slots
        The number of clients that can hold the lock at the same time.
    ttl
        The time in seconds after which the lock of an unreachable holder expires.
    wait
        The maximum time in seconds to wait for the lock. 0 tries once. Default: no limit.
    """
    if not command:
        raise InvalidArgument("no command was given: use `aegis lock NAME -- COMMAND`")

    async def main() -> int:
        async with target.connect() as db, db.semaphore(os.fsencode(name), slots, ttl=ttl, timeout=wait) as held:
            return await _supervise(command, held)

    return run(main())


@elect_app.default
def elect(
    name: str,
    value: str | None = None,
    /,
    *,
    observe: Annotated[bool, Parameter(negative=())] = False,
    ttl: float = 10.0,
    options: ClientOptions = CLIENT_OPTIONS,
) -> None:
    """Become the leader of the election NAME, print VALUE, and remain the leader until interrupted.

    If leadership is lost, the exit code is 5.

    Parameters
    ----------
    name
        The name of the election.
    value
        The value that observers see. Default: the host name and the process id.
    observe
        Observe instead of campaigning: print the value of each new leader, or an empty line when there is no leader.
    ttl
        The time in seconds after which an unreachable leader is replaced.
    """
    if observe and value is not None:
        raise InvalidArgument("--observe doesn't campaign: omit VALUE")
    own = os.fsencode(f"{socket.gethostname()}:{os.getpid()}" if value is None else value)

    def show(leader: Leader | None) -> None:
        if options.output == "table":
            print_bytes(leader.value if leader else b"")
        else:
            print_json({**text_or_base64("value", leader.value), "token": leader.token} if leader else None, indent=0)

    async def main() -> None:
        async with options.connect() as db:
            election = db.election(os.fsencode(name), ttl=ttl)
            if observe:
                async for leader in election.observe():
                    show(leader)
            else:
                async with election.campaign(own) as held:
                    show(Leader(own, held.token))
                    await held.lost.wait()

    run(main())


async def _supervise(command: tuple[str, ...], held: Held) -> int:
    """Run `command` while `held` is safe, stop its process group, and return its exit code as a shell does."""
    lease, child = held.lease, _start(command, held.token)
    try:
        while (code := child.poll()) is None:
            if lease.remaining < lease.ttl * _TERMINATE_SHARE:
                raise LeaseLost("the lock could not be renewed, so the command was stopped: check the cluster")
            await asyncio.sleep(_CHECK_SECONDS)
        return code if code >= 0 else 128 - code
    finally:
        try:
            _stop(child, force=False)
            deadline = clock.now_seconds() + lease.ttl
            while clock.now_seconds() < deadline and lease.remaining > lease.ttl * _KILL_SHARE:
                if child.poll() is not None:
                    break
                await asyncio.sleep(_CHECK_SECONDS)
        finally:
            _stop(child, force=True)
            child.wait()


def _start(command: tuple[str, ...], token: int) -> "subprocess.Popen[bytes]":
    """Start `command` in its own process group."""
    try:
        return subprocess.Popen(command, env={**os.environ, "AEGIS_FENCING_TOKEN": str(token)}, start_new_session=True)
    except OSError as error:
        raise InvalidArgument(f"can't run {command[0]!r} ({error.strerror}): check the command") from None


def _stop(child: "subprocess.Popen[bytes]", *, force: bool) -> None:
    """Send SIGTERM, or with `force` SIGKILL, to the process group of `child`."""
    with suppress(ProcessLookupError, PermissionError):
        if sys.platform == "win32":
            child.kill()
        else:
            os.killpg(child.pid, signal.SIGKILL if force else signal.SIGTERM)
