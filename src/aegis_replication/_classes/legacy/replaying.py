"""The part of a class's runner that only entry formats before FORMAT_EFFECTS need."""

from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from functools import cache, partial
from typing import Any, Final, Protocol

from aegis_replication._classes.api import (
    COMMAND_KIND,
    REPLICATION_ATTRIBUTE,
    Method,
    ReplicationState,
    StateMachine,
    names_arguments,
    resolve_type_hints,
    set_state,
)
from aegis_replication._classes.attributes import Attribute, DictAttribute, ValueAttribute
from aegis_replication._classes.failures import run_with_full_stack
from aegis_replication._classes.journal import Journal
from aegis_replication._classes.shapes import Unsupported, key_and_value, without_aliases
from aegis_replication._keys.instances.classes import Draft, Instance
from aegis_replication._keys.instances.encoded import EncodedInstance
from aegis_replication._keys.instances.messages import AnyEdit
from aegis_replication.errors import UNDECODABLE, IncompatibleVersion
from aegis_replication.state_machine.base import Failure
from aegis_replication.state_machine.commands import encode_query

_CURE: Final = "run the version that wrote it, or a newer one"


class Runner(Protocol):
    """The parts of a ClassRunner that replaying uses. Both must share one object and one journal."""

    cls: type[StateMachine]
    kind: str
    _object: StateMachine
    _journal: Journal
    _attributes: dict[str, Attribute]
    _targets: dict[Any, Any]
    _decoders: dict[str, tuple[Callable[[bytes], Any], ...]]

    def decode(self, encoded: EncodedInstance) -> Generator[int, None, Instance]: ...

    def decode_command(self, call: bytes) -> Any: ...

    def _replication_state(self, attributes: dict[str, Attribute]) -> ReplicationState: ...

    def _reconcile(self, draft: Draft, attributes: dict[str, Attribute], rewritten: list[str]) -> Iterator[int]: ...

    def _attempt(self, command: Any) -> Any: ...

    def _find_changes(self, draft: Draft, attributes: dict[str, Attribute]) -> list[AnyEdit]: ...

    def _fail(
        self, draft: Draft, attributes: dict[str, Attribute], error: BaseException, decode: Callable[[], Any] | None
    ) -> tuple[Failure, list[AnyEdit]]: ...


def prepare_replay(runner: Runner) -> Callable[[], "ReplayingRunner"]:
    """Return a function that returns the ReplayingRunner of a class, and makes it at its first call.

    The class's annotations are resolved and checked now, so that an error in them stops a start, and not a replay.
    """
    return cache(partial(ReplayingRunner, runner, _whole_dicts_of(runner.cls, runner._journal)))


class ReplayingRunner:
    """The Replayer for a user's class: it runs logged calls exactly as the releases without effects do."""

    def __init__(self, runner: Runner, whole_dicts: dict[str, ValueAttribute]) -> None:
        self._runner = runner
        # Those releases handle some dicts as a whole, which affects their stored form, their order and their keys.
        self._whole_dicts = whole_dicts
        self._old_attributes = runner._attributes | whole_dicts
        self._old_state = runner._replication_state(self._old_attributes)

    def make_draft(self, encoded: EncodedInstance, index: int) -> Generator[int, None, Draft]:
        """Return a draft for `replay`, in steps. Attributes keep the forms that releases without effects read."""
        draft = Draft(encoded.view or (yield from self._runner.decode(encoded)), encoded, index, [])
        draft.instance[REPLICATION_ATTRIBUTE] = self._old_state
        for name, whole in self._whole_dicts.items():
            draft.instance[name] = whole.normalized(dict(dict.items(draft.instance[name])))
        yield from self._runner._reconcile(draft, self._old_attributes, [])
        for name, attribute in self._old_attributes.items():
            if isinstance(attribute, DictAttribute):
                encoded.items_of(name)  # those releases read no slices of a dict
        return draft

    def by_position(self, call: bytes) -> bytes:
        """Return a call of a command as the log holds it. Raises InvalidCommand."""
        if not names_arguments(call):
            return call
        decoded = self._runner.decode_command(call)
        method: Method = self._runner._targets[type(decoded)].method
        return method.by_position(decoded, call)

    def replay(self, draft: Draft, call: Any, *, has_full_stack: bool = False) -> tuple[Any, list[AnyEdit]]:
        """Do as `ClassRunner.run_command` for a logged call, encoded or not. Raises IncompatibleVersion.

        Whatever could fail the call on this replica alone stops the replica instead.
        """
        runner, is_encoded = self._runner, isinstance(call, bytes)
        encoded = call if is_encoded else encode_query(call)  # now, because the command may change its arguments
        decode = partial(runner._decoders[COMMAND_KIND][False], encoded)
        try:
            command = decode() if is_encoded else call
        except UNDECODABLE as error:
            raise IncompatibleVersion(
                f"the log holds a command that this {runner.kind} doesn't know ({error}): {_CURE}"
            ) from None
        set_state(runner._object, draft.instance)
        draft.instance["index"] = draft.index
        try:
            result = runner._attempt(command)
        except KeyboardInterrupt:
            raise
        except MemoryError:
            raise MemoryError(
                f"{type(command).__name__} ran out of memory on this node. If it stops every node, change it to reject "
                "such arguments by raising an error, and restart the nodes: the command was not applied anywhere"
            ) from None
        except RecursionError as error:
            failure, changes = runner._fail(draft, self._old_attributes, error, None)
            if has_full_stack:
                return failure, changes
            # How much of the stack was left for this call differs between nodes, and from start to start.
            for _ in draft.encoded.apply(changes):
                pass
            outcome: tuple[Any, list[AnyEdit]] = run_with_full_stack(
                lambda: self.replay(draft, encoded, has_full_stack=True)
            )
            return outcome
        except BaseException as error:
            return runner._fail(draft, self._old_attributes, error, decode)
        try:
            return result, runner._find_changes(draft, self._old_attributes)
        except TypeError as error:
            raise IncompatibleVersion(str(error)) from None
        finally:
            runner._journal.end()


def _whole_dicts_of(cls: type[StateMachine], journal: Journal) -> dict[str, ValueAttribute]:
    """Return the dict attributes that releases without effects handle as a whole, because their type is an alias."""
    hints = resolve_type_hints(cls, cls.__qualname__)
    found = {}
    for name in cls._aegis_attributes:
        if key_and_value(hints[name]) is None and key_and_value(without_aliases(hints[name])):
            with suppress(Unsupported):  # those releases refuse the class
                found[name] = ValueAttribute(name, hints[name], f"{cls.__name__}.{name}", journal)
    return found
