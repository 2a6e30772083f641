"""The processes of `aegis lock`. Each is the parent of the next.

- The *front* is the process that the user started. It passes its signals to the relay, and ends as the command did.
- The *relay* stays in the front's process group. A signal that it receives too, such as Ctrl-C, was sent to the whole
  group, so the command already has it. If the holder is killed, the relay kills the command's processes.
- The *holder* holds the lock and supervises the command. It has its own session, so it keeps renewing while the job is
  suspended, and survives a SIGKILL for the process group.
- The *command* is in the front's process group, and so keeps the terminal. It is forked before the holder leaves the
  session, and waits for the fencing token.
"""

import errno
import os
import select
import shutil
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NoReturn

from aegis_replication._server.observability.writing import print_stderr
from aegis_replication.cli import exit_codes
from aegis_replication.cli.descendants import adopt_orphans, die_with_parent, kill_descendants

# Job control acts on the process group, and the other signals concern only the process that gets them.
_UNFORWARDED_SIGNALS: Final = {
    getattr(signal, f"SIG{name}", None)
    for name in "KILL STOP TSTP TTIN TTOU CONT CHLD PIPE SEGV BUS FPE ILL".split()  # noqa: SIM905
}
_FORWARDED_SIGNALS: Final = signal.valid_signals() - _UNFORWARDED_SIGNALS
_TO_GROUP: Final = 0x80  # a flag in the signal number that the relay sends
# timeout(1) signals first its child and then the process group. The two count as one signal.
_SIGNAL_DEBOUNCE_SECONDS: Final = 0.05


@dataclass(slots=True)
class Job:
    """The holder's connections to the other processes, and what it knows about them."""

    pid: int  # the command's
    group: int  # the front's, as are the next three
    session: int
    ignored: set[Any]  # the signals that it was started to ignore
    can_detach: bool  # whether it may exit before the holder; the end of process 1 kills all others
    _gate: socket.socket
    _front: socket.socket
    _relay: socket.socket

    def start(self, token: int) -> None:
        """Let the command run."""
        with self._gate, suppress(ConnectionError):
            self._gate.send(b"%d" % token)

    def take_signals(self) -> list[tuple[int, bool]]:
        """Return the new signals, each with whether the process group has it. A killed front counts as SIGKILL."""
        numbers = list(_take_pending_signals())
        for link in select.select([self._relay, self._front], [], [], 0)[0] if self._front.fileno() >= 0 else ():
            numbers += _receive(link) or [signal.SIGKILL]
        return [(number & ~_TO_GROUP, number >= _TO_GROUP) for number in numbers]

    def report(self, status: int, *, detach: bool = False) -> None:
        """Give the front its exit status, once. With `detach`, it exits at once, and the holder continues."""
        with self._front, suppress(OSError):
            self._front.send(b"%d %d" % (status, detach))
        if detach:
            self.can_detach = False
            _close_inherited_fds()


def run_job(command: tuple[str, ...], hold: Callable[[Job], int]) -> int:
    """Fork the processes, call `hold` in the holder, and return its result, which is negative for a signal.

    The call returns or raises in the holder too, so that its errors are reported like those of any command.
    """
    front_pid, received, status = os.getpid(), set[int](), 0
    (to_holder, to_front), (to_relay, from_front) = socket.socketpair(), socket.socketpair()
    ignored = {number for number in signal.valid_signals() if signal.getsignal(number) == signal.SIG_IGN}
    with to_holder, to_relay, _catching_signals(received, to_relay) as mask:
        if relay := os.fork():
            to_front.close()
            with from_front:  # stays open, so that a signal is never written to a broken pipe
                status = _wait_for_exit_status(relay, to_holder)
    if relay:
        return _exit_like_command(status, received)
    to_relay = _fork_lock_holder(from_front, to_front)
    gate, waiting = socket.socketpair()
    if not (pid := os.fork()):
        gate.close()
        _exec_command(command, waiting, ignored, mask)
    waiting.close()
    job = Job(pid, os.getpgrp(), os.getsid(0), ignored, front_pid != 1, gate, to_front, to_relay)
    os.setsid()
    to_relay.send(b"\0")
    job.report(hold(job))
    return exit_codes.OK


@contextmanager
def _catching_signals(received: set[int], to_relay: socket.socket) -> Iterator[set[Any]]:
    """Block all signals and yield the previous mask. Once unblocked, each is noted and written to the relay.

    In a process that is forked within the block, the signals stay blocked after it.
    """
    front_pid, mask = os.getpid(), signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    handlers: dict[int, Any] = {}
    wakeup = -1
    if threading.current_thread() is threading.main_thread():
        handlers = {
            number: signal.signal(number, lambda number, _: received.add(number)) for number in _FORWARDED_SIGNALS
        }
        handlers[signal.SIGCHLD] = signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if ignored, exit codes are lost
        to_relay.setblocking(False)
        wakeup = signal.set_wakeup_fd(to_relay.fileno(), warn_on_full_buffer=False)
    try:
        yield mask
    finally:
        if handlers:
            signal.set_wakeup_fd(wakeup)
        if os.getpid() == front_pid:
            for number, handler in handlers.items():
                signal.signal(number, signal.SIG_DFL if handler is None else handler)
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _wait_for_exit_status(relay: int, to_holder: socket.socket) -> int:
    """Accept signals until the holder reports or fails, and return the exit status."""
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    report = _receive(to_holder).split()
    if report and int(report[1]):
        return int(report[0])
    status = os.waitstatus_to_exitcode(os.waitpid(relay, 0)[1])
    return int(report[0]) if report else status


def _exit_like_command(status: int, received: set[int]) -> int:
    """Die of the command's signal if the front has `received` it too; otherwise return a shell's exit code."""
    if -status in received:  # a shell continues its script after Ctrl-C unless its child died of the signal
        import resource  # not on Windows

        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        signal.signal(-status, signal.SIG_DFL)
        signal.raise_signal(-status)
    return status if status >= 0 else 128 - status


def _fork_lock_holder(from_front: socket.socket, to_front: socket.socket) -> socket.socket:
    """Fork the holder, and return its connection to the relay. The calling process becomes the relay."""
    to_holder, to_relay = socket.socketpair()
    adopt_orphans()
    if not (holder := os.fork()):
        from_front.close()
        to_holder.close()
        adopt_orphans()
        return to_relay
    to_front.close()
    to_relay.close()
    _receive(to_holder)
    _take_pending_signals()  # these may have arrived before the command was forked
    while to_holder not in select.select([from_front, to_holder], [], [])[0]:
        time.sleep(_SIGNAL_DEBOUNCE_SECONDS)
        if not (numbers := _receive(from_front)):
            _close_inherited_fds()
            break
        to_group = _take_pending_signals(numbers)
        with suppress(ConnectionError):
            to_holder.send(bytes(each | _TO_GROUP if each in to_group else each for each in dict.fromkeys(numbers)))
    if (status := os.waitstatus_to_exitcode(os.waitpid(holder, 0)[1])) < 0:
        kill_descendants()
        print_stderr("aegis: the process that held the lock was killed, so the command was killed too")
    os._exit(status if status >= 0 else exit_codes.CONFLICT)


def _exec_command(command: tuple[str, ...], gate: socket.socket, ignored: set[Any], mask: set[Any]) -> NoReturn:
    """Restore the signals that `aegis` was started with, wait for the token, and execute `command`."""
    code = exit_codes.CANNOT_RUN
    try:
        die_with_parent()
        ignored -= {signal.SIGPIPE, signal.SIGXFSZ}  # Python ignores them at its start
        for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
            signal.signal(number, signal.SIG_IGN if number in ignored else signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        if token := _receive(gate):
            environment = {**_environment(), b"AEGIS_FENCING_TOKEN": token}
            try:
                os.execvpe(command[0], command, environment)
            except OSError as error:
                if error.errno != errno.ENOEXEC:
                    raise
                os.execve("/bin/sh", ["sh", shutil.which(command[0]) or command[0], *command[1:]], environment)
    except OSError as error:
        code = exit_codes.NO_SUCH_PROGRAM if error.errno == errno.ENOENT else code
        print_stderr(f"aegis: can't run {command[0]!r} ({error.strerror}): check the command")
    finally:
        os._exit(code)


def _environment() -> dict[bytes, bytes]:
    """Return the environment without the LC_CTYPE that Python sets in the C locale (PEP 538)."""
    environment = dict(os.environb)
    with suppress(OSError):
        entries = Path("/proc/self/environ").read_bytes().split(b"\0")
        environment.pop(b"LC_CTYPE", None)
        environment.update((b"LC_CTYPE", entry[9:]) for entry in entries if entry.startswith(b"LC_CTYPE="))
    return environment


def _take_pending_signals(numbers: Iterable[int] = _FORWARDED_SIGNALS) -> list[int]:
    """Accept and return those of the blocked signals `numbers` that are pending."""
    return [signal.sigwait([number]) for number in signal.sigpending().intersection(numbers)]


def _receive(link: socket.socket) -> bytes:
    """Return the next bytes from `link`, or b"" if the other process has closed it."""
    with suppress(ConnectionError):
        return link.recv(4096)
    return b""


def _close_inherited_fds() -> None:
    """Replace the inherited descriptors by /dev/null, so that no reader of a pipe waits for this process."""
    with Path(os.devnull).open("r+b") as null, suppress(OSError):
        for descriptor in [int(file.name) for file in Path("/dev/fd").iterdir()]:
            with suppress(OSError):
                if os.get_inheritable(descriptor):
                    os.dup2(null.fileno(), descriptor)
