"""The quantities that must not grow by repetition, and how they are measured without a real clock."""

import gc
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any

import msgspec

import aegis_replication

PACKAGE = aegis_replication.__name__
SOURCE = aegis_replication.__path__[0]

# The caches of the RocksDB engine depend on threads that run in real time. Their limits have tests of their own.
_IGNORED_MODULES = ("logging", "_pytest", f"{PACKAGE}.storage._disk_store.rocks")


async def count_calls(work: Awaitable[object]) -> int:
    """Return how many calls the package's code makes or receives on this thread until `work` ends."""
    calls = 0

    def count(frame: FrameType, event: str, argument: object) -> None:
        nonlocal calls
        calls += event in ("call", "c_call") and frame.f_code.co_filename.startswith(SOURCE)

    sys.setprofile(count)
    try:
        await work
    finally:
        sys.setprofile(None)
    return calls


def uncounted(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a variant of `function` whose calls `count_calls` ignores."""

    def call(*arguments: object) -> object:
        profile = sys.getprofile()
        sys.setprofile(None)
        try:
            return function(*arguments)
        finally:
            sys.setprofile(profile)

    return call


def count_references(roots: Iterable[object]) -> Counter[str]:
    """Count the references that are reachable from `roots` and the package's globals, by the type that holds them.

    Unlike the process's memory, this count doesn't depend on the allocator or on other tests. A kilobyte of a string
    counts as a reference, too.
    """
    gc.collect()
    counts = Counter[str]()
    for value, owner, referents in _walk([*roots, *_package_globals()], {}):
        counts[owner] += len(value) // 1024 if isinstance(value, bytes | bytearray | str) else len(referents)
    return counts


@contextmanager
def without_collections() -> Iterator[None]:
    """Collect the garbage, and then let it accumulate, as it does on a server."""
    gc.collect()
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


def measure_garbage(roots: Iterable[object]) -> Counter[str]:
    """Return the bytes that only a garbage collection frees, by the name of their type.

    The collector doesn't list strings and most containers of rows. They count if the garbage reaches them, and neither
    `roots` nor the package's globals do.
    """
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        gc.collect()
    finally:
        gc.set_debug(0)
    garbage, gc.garbage[:] = [*gc.garbage], []
    alive = {id(value): value for value, _, _ in _walk([*roots, *_package_globals()], {})}
    sizes = Counter[str]()
    for value, _, _ in _walk(garbage, alive):
        sizes[type(value).__name__] += sys.getsizeof(value)
    return sizes


def _package_globals() -> list[object]:
    """Return the namespaces of the package's modules."""
    return [
        vars(module)
        for name, module in [*sys.modules.items()]
        # Other tests import the backends for Django, whose lazy settings raise an error even in `isinstance`.
        if name.partition(".")[0] == PACKAGE and not name.startswith(f"{PACKAGE}.contrib.django")
    ]


def _walk(roots: Iterable[object], seen: dict[int, object]) -> Iterator[tuple[Any, str, list[object]]]:
    """Yield each object that `roots` reach and `seen` lacks, the package's type that holds it, and its referents."""
    waiting = [(each, "root") for each in roots]
    while waiting:
        value, owner = waiting.pop()
        if id(value) not in seen:
            seen[id(value)] = value
            # A class counts for itself. Otherwise a base class would count for whichever subclass is reached first.
            kind = value if isinstance(value, type) else type(value)
            if str(kind.__module__).startswith(PACKAGE):
                owner = kind.__qualname__
            referents = _referents(value)
            yield value, owner, referents
            waiting += [(each, owner) for each in referents]


def _referents(value: Any) -> list[object]:
    """Return the data that `value` refers to. Code, and the state of other packages, are left out."""
    if isinstance(value, type):
        return [*vars(value).values()] if str(value.__module__).startswith(PACKAGE) else []
    if isinstance(value, FunctionType):
        return [*(value.__closure__ or ())]
    if isinstance(value, ModuleType | CodeType | FrameType) or str(type(value).__module__).startswith(_IGNORED_MODULES):
        return []
    if isinstance(value, msgspec.Struct):  # the garbage collector doesn't know most of them
        return [*msgspec.structs.astuple(value)]
    if isinstance(value, dict):
        return [*value, *dict.values(value)]
    return gc.get_referents(value)
