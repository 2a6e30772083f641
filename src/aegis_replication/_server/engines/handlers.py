"""Finds the handlers of an engine, and passes commands and queries to them."""

import inspect
from collections.abc import Callable
from functools import partial
from typing import Any, Union

import msgspec

from aegis_replication._base.typed_decoders import decoder_of, prepare_field_names
from aegis_replication._server.engines.faults import guarded
from aegis_replication.errors import CommandFailed, InvalidArgument
from aegis_replication.state_machine._requests import result_decoder
from aegis_replication.state_machine.base import FAILED, Failure
from aegis_replication.storage_engine import Command, StorageEngine, TransactionalEngine


class Handlers:
    """The handlers of one engine. Raises InvalidArgument if a node can't call them."""

    def __init__(self, engine: StorageEngine) -> None:
        methods = {kind: getattr(engine, name) for kind, name in _handler_names(type(engine)).items()}
        _check_declarations(engine, methods)
        self.commands = {
            kind: guarded(partial(_run, method)) for kind, method in methods.items() if issubclass(kind, Command)
        }
        self._queries = {kind: method for kind, method in methods.items() if kind not in self.commands}
        known = ", ".join(kind.__name__ for kind in self._queries) or "none"
        problem = f"not a query of the {engine.kind} engine, which has {known} (send a command with db.call)"
        self._decode_query = decoder_of(Union[(*self._queries,) or (None,)], problem, InvalidArgument)  # noqa: UP007

    def query(self, encoded: bytes) -> Any:
        """Return the answer to a query, or a Failure. Raises InvalidArgument if no handler takes it."""
        query = self._decode_query(encoded)
        try:
            return _run(self._queries[type(query)], query)
        except KeyboardInterrupt as error:  # OwnMachine would take it for a signal's, which no thread receives
            return Failure(FAILED, (type(error).__name__, str(error)))


def _run(method: Callable[[Any], Any], request: Any) -> Any:
    """Return the result of a handler, or its refusal as a Failure."""
    try:
        result = method(request)
    except CommandFailed as refusal:
        return Failure(FAILED, (refusal.kind, refusal.message))
    # OwnMachine would run a generator as the steps of a command, but reports a generator expression as unsendable.
    return (each for each in result) if inspect.isgenerator(result) else result


def _handler_names(cls: type) -> dict[type, str]:
    """Return the name of the method for each type of request. A subclass's handler replaces that of its base."""
    names: dict[type, str] = {}
    for base in reversed(cls.__mro__):
        own: dict[type, str] = {}
        for name, member in vars(base).items():
            for kind in inspect.getattr_static(member, "_handled", ()):
                if own.setdefault(kind, name) != name:
                    raise InvalidArgument(f"{base.__name__}: {own[kind]} and {name} both handle {kind.__name__}")
        names |= own
    return names


def _check_declarations(engine: StorageEngine, methods: dict[type, Any]) -> None:
    """Raise InvalidArgument unless the attributes, methods and requests of `engine` are usable."""
    name = type(engine).__name__
    if not isinstance(getattr(engine, "kind", None), str) or not engine.kind:
        raise InvalidArgument(f"{name} needs a name for its snapshots: add kind = {name.lower()!r} to the class")
    if type(engine.readers) is not int or engine.readers < 0:
        raise InvalidArgument(f"{name}.readers = {engine.readers!r:.80}: give a number of threads, or 0")
    if not any(issubclass(kind, Command) for kind in methods):
        raise InvalidArgument(f"{name} handles no command: mark a method with @handles(YourCommand)")
    base = TransactionalEngine if isinstance(engine, TransactionalEngine) else StorageEngine
    contract = [getattr(engine, each) for each, _ in inspect.getmembers(base, inspect.isfunction)]
    lazy_tests = (inspect.iscoroutinefunction, inspect.isasyncgenfunction)
    for method in (*methods.values(), *contract):
        if any(is_lazy(method) for is_lazy in lazy_tests):
            raise InvalidArgument(f"{name}.{method.__name__} is async, but runs in a thread: define it with plain def")
        if inspect.isgeneratorfunction(method) and method.__name__ != "load_metadata":
            raise InvalidArgument(f"{name}.{method.__name__} is a generator, so it would never run: remove its yield")
    for kind in methods:
        prepare_field_names(kind)
        result_decoder(kind)
    try:
        msgspec.msgpack.Decoder(Union[(*methods,)])
    except (TypeError, NameError) as error:
        raise InvalidArgument(
            f"{name}: each command and query needs its own tag, and supported fields: {error}"
        ) from None
