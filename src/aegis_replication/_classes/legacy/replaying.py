"""The part of a class's runner that only entry formats before FORMAT_EFFECTS need."""

from collections.abc import Generator
from contextlib import suppress
from functools import partial
from typing import Any, Final

from aegis_replication._classes.api import (
    COMMAND_KIND,
    REPLICATION_ATTRIBUTE,
    StateMachine,
    names_arguments,
    resolve_type_hints,
    set_state,
)
from aegis_replication._classes.attributes import DictAttribute, ValueAttribute
from aegis_replication._classes.failures import run_with_full_stack
from aegis_replication._classes.journal import Journal
from aegis_replication._classes.runner import ClassRunner
from aegis_replication._classes.shapes import Unsupported, key_and_value, without_aliases
from aegis_replication._keys.instances.classes import Draft
from aegis_replication._keys.instances.encoded import EncodedInstance
from aegis_replication._keys.instances.messages import AnyEdit
from aegis_replication.errors import UNDECODABLE, IncompatibleVersion
from aegis_replication.state_machine.commands import encode_query

_CURE: Final = "run the version that wrote it, or a newer one"


class ReplayingRunner(ClassRunner):
    """A ClassRunner that can also run logged calls, exactly as the releases without effects do."""

    def __init__(self, model: type[StateMachine] | StateMachine) -> None:
        super().__init__(model)
        # Those releases handle some dicts as a whole, which affects their stored form, their order and their keys.
        self._whole_dicts = _whole_dicts_of(self.cls, self._journal)
        self._old_attributes = self._attributes | self._whole_dicts
        self._old_state = self._replication_state(self._old_attributes)

    def make_replay_draft(self, encoded: EncodedInstance, index: int) -> Generator[int, None, Draft]:
        """Do as `make_draft` for `replay`. Attributes keep the forms that releases without effects read."""
        draft = Draft(encoded.view or (yield from self.decode(encoded)), encoded, index, [])
        draft.instance[REPLICATION_ATTRIBUTE] = self._old_state
        for name, whole in self._whole_dicts.items():
            draft.instance[name] = whole.normalized(dict(dict.items(draft.instance[name])))
        yield from self._reconcile(draft, self._old_attributes, [])
        for name, attribute in self._old_attributes.items():
            if isinstance(attribute, DictAttribute):
                encoded.items_of(name)  # those releases read no slices of a dict
        return draft

    def by_position(self, call: bytes) -> bytes:
        """Return a call of a command as the log holds it. Raises InvalidCommand."""
        if not names_arguments(call):
            return call
        return self._targets[type(decoded := self.decode_command(call))].method.by_position(decoded, call)

    def replay(self, draft: Draft, call: Any, *, has_full_stack: bool = False) -> tuple[Any, list[AnyEdit]]:
        """Do as `run_command` for a logged call, encoded or not. Raises IncompatibleVersion.

        Whatever could fail the call on this replica alone stops the replica instead.
        """
        is_encoded = isinstance(call, bytes)
        encoded = call if is_encoded else encode_query(call)  # now, because the command may change its arguments
        decode = partial(self._decoders[COMMAND_KIND][False], encoded)
        try:
            command = decode() if is_encoded else call
        except UNDECODABLE as error:
            raise IncompatibleVersion(
                f"the log holds a command that this {self.kind} doesn't know ({error}): {_CURE}"
            ) from None
        set_state(self._object, draft.instance)
        draft.instance["index"] = draft.index
        try:
            result = self._attempt(command)
        except KeyboardInterrupt:
            raise
        except MemoryError:
            raise MemoryError(
                f"{type(command).__name__} ran out of memory on this node. If it stops every node, change it to reject "
                "such arguments by raising an error, and restart the nodes: the command was not applied anywhere"
            ) from None
        except RecursionError as error:
            failure, changes = self._fail(draft, self._old_attributes, error, None)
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
            return self._fail(draft, self._old_attributes, error, decode)
        try:
            return result, self._find_changes(draft, self._old_attributes)
        except TypeError as error:
            raise IncompatibleVersion(str(error)) from None
        finally:
            self._journal.end()


def _whole_dicts_of(cls: type[StateMachine], journal: Journal) -> dict[str, ValueAttribute]:
    """Return the dict attributes that releases without effects handle as a whole, because their type is an alias."""
    hints = resolve_type_hints(cls, cls.__qualname__)
    found = {}
    for name in cls._aegis_attributes:
        if key_and_value(hints[name]) is None and key_and_value(without_aliases(hints[name])):
            with suppress(Unsupported):  # those releases refuse the class
                found[name] = ValueAttribute(name, hints[name], f"{cls.__name__}.{name}", journal)
    return found
