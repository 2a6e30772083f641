"""Host names and their IP addresses.

Each lookup runs in a thread of its own, so that a name server that doesn't answer blocks nothing but the connections
to that one name. If no thread can be started, the caller makes the lookup itself.
"""

import asyncio
import contextlib
import errno
import queue
import socket
import threading
from collections.abc import Callable, Iterator
from ipaddress import ip_address
from typing import Any, Final, TypeAlias

from aegis_replication._base.forks import call_after_fork, process_lock

FALLBACK_SECONDS: Final = 0.25  # for a lookup, when an earlier one has found addresses that can be dialed
LOOKUPS_MAX: Final = 256  # at a time, in this process
KNOWN_MAX: Final = 1024  # names whose addresses are remembered

_LookupResult: TypeAlias = "tuple[str, ...] | OSError"


class _Lookup:
    """A running lookup and its waiters."""

    __slots__ = ("is_slow", "listeners")

    def __init__(self) -> None:
        self.listeners: set[Callable[[_LookupResult], None]] = set()  # called with the answer, in the lookup's thread
        self.is_slow = False  # a caller has timed out after FALLBACK_SECONDS


class Names:
    """The lookups of one process, at most one at a time for each name, and the addresses that the last ones found."""

    def __init__(self) -> None:
        self._running_lookups: dict[str, _Lookup] = {}
        self._cached_addresses: dict[str, tuple[str, ...]] = {}
        call_after_fork(self, Names.reset_after_fork)

    @property
    def _lock(self) -> threading.Lock:
        """The lock of the lookups, since callers may live on several event loops."""
        return process_lock("names")

    async def find(self, host: str) -> tuple[str, ...]:
        """Return the IP addresses of `host`, the preferred one first. An IP address is returned as it is.

        While the name server is slow or failing, the addresses that it gave last are returned. Raises OSError when
        there is no such name, or when the lookup fails and no earlier one has found an address. If the caller is
        cancelled, the lookup continues for the next one.
        """
        if is_ip_address(host):
            return (host,)
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[_LookupResult] = loop.create_future()

        def listen(found: _LookupResult) -> None:
            """Pass the answer from the lookup's thread to the caller's event loop."""
            with contextlib.suppress(RuntimeError):  # that loop has ended
                loop.call_soon_threadsafe(_resolve_waiter, answer, found)

        with self._subscribe_to_lookup(host, listen) as (lookup, known):
            if known:
                if not lookup.is_slow:
                    await asyncio.wait({answer}, timeout=FALLBACK_SECONDS)
                if not answer.done():
                    lookup.is_slow = True
                    return known
            return _addresses_or_cached(await answer, known)

    def resolve_blocking(self, host: str, seconds: float) -> tuple[str, ...]:
        """Do as `find`, in a thread without an event loop. Raises TimeoutError when it takes longer than `seconds`."""
        if is_ip_address(host):
            return (host,)
        answers: queue.SimpleQueue[_LookupResult] = queue.SimpleQueue()
        with self._subscribe_to_lookup(host, answers.put) as (_, known):
            try:
                return _addresses_or_cached(
                    answers.get(timeout=min(seconds, FALLBACK_SECONDS) if known else seconds), known
                )
            except queue.Empty:
                if known:
                    return known
                raise TimeoutError(f"the DNS lookup of {host} timed out after {seconds:g} s") from None

    @contextlib.contextmanager
    def _subscribe_to_lookup(
        self, host: str, listener: Callable[[_LookupResult], None]
    ) -> Iterator[tuple[_Lookup, tuple[str, ...]]]:
        """Call `listener` with what the lookup of `host` finds. Gives the lookup, and the addresses found last."""
        with self._lock:
            known = self._cached_addresses.get(host, ())
            running = self._running_lookups.get(host) or self._start_lookup(host)
            lookup = running or _Lookup()
            lookup.listeners.add(listener)
        try:
            if running is None:
                self._look_up(host, lookup)
            yield lookup, known
        finally:
            with self._lock:
                lookup.listeners.discard(listener)

    def is_lookup_running(self, host: str) -> bool:
        """Return whether a lookup of `host` is in progress."""
        with self._lock:
            return host in self._running_lookups

    def _start_lookup(self, host: str) -> _Lookup | None:
        """Begin a lookup of `host` in a new thread; None if none can be started. Raises OSError if too many run."""
        lookup = _Lookup()
        # A daemon, because the end of the process must not wait for a name server.
        thread = threading.Thread(target=self._look_up, args=(host, lookup), name=f"lookup of {host}", daemon=True)
        if len(self._running_lookups) >= LOOKUPS_MAX:
            raise OSError(errno.EAGAIN, f"{LOOKUPS_MAX} other names are being looked up")
        try:
            thread.start()
        except RuntimeError:
            return None
        self._running_lookups[host] = lookup
        return lookup

    def _look_up(self, host: str, lookup: _Lookup) -> None:
        """Look `host` up, remember its addresses, and tell whoever waits."""
        found = _system_lookup(host)
        with self._lock:
            if self._running_lookups.get(host) is lookup:
                del self._running_lookups[host]
            if isinstance(found, tuple):
                self._cached_addresses.pop(host, None)  # the newest stands last
                self._cached_addresses[host] = found
                if len(self._cached_addresses) > KNOWN_MAX:
                    del self._cached_addresses[next(iter(self._cached_addresses))]
            elif not _is_temporary_failure(found):
                self._cached_addresses.pop(host, None)
            listeners = list(lookup.listeners)
        for listener in listeners:
            listener(found)

    def forget(self, host: str) -> None:
        """Forget the addresses of `host`."""
        with self._lock:
            self._cached_addresses.pop(host, None)

    def reset_after_fork(self) -> None:
        """Forget the parent's lookups in a forked process, which doesn't have their threads."""
        self._running_lookups = {}
        call_after_fork(self, Names.reset_after_fork)


NAMES: Final = Names()


def is_ip_address(host: str) -> bool:
    """Return whether `host` is an IP address rather than a name."""
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def _system_lookup(host: str) -> _LookupResult:
    """Return the addresses of `host`, or the error, after however long that takes."""
    try:
        rows = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError as error:
        return error
    except UnicodeError:  # a label that is too long, or empty
        return socket.gaierror(socket.EAI_NONAME, f"{host!r} is not a valid host name")
    return tuple(dict.fromkeys(_format_address(address) for *_, address in rows))


def _format_address(address: tuple[Any, ...]) -> str:
    """Return an address of getaddrinfo as text, with its interface if it is valid on that one only."""
    scope = address[3] if len(address) == 4 else 0
    return f"{address[0]}%{scope}" if scope else str(address[0])


def _is_temporary_failure(error: OSError) -> bool:
    """Return whether `error` means that the name server is failing, rather than that there is no such name."""
    return not isinstance(error, socket.gaierror) or error.errno in (socket.EAI_AGAIN, socket.EAI_FAIL)


def _addresses_or_cached(found: _LookupResult, known: tuple[str, ...]) -> tuple[str, ...]:
    """Return the addresses that were found, or those `known` before if the name server is failing."""
    if isinstance(found, tuple):
        return found
    if known and _is_temporary_failure(found):
        return known
    raise found


def _resolve_waiter(answer: asyncio.Future[_LookupResult], found: _LookupResult) -> None:
    """Answer a caller that still waits."""
    if not answer.done():
        answer.set_result(found)
