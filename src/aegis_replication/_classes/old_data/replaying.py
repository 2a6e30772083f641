"""The part of a class's runner that only entry formats before FORMAT_EFFECTS need."""

from collections.abc import Callable, Generator, Iterator
from decimal import DefaultContext, setcontext
from functools import cache, partial
from typing import Any, Final, Protocol

from aegis_replication._base.determinism import run_replicated
from aegis_replication._classes.api import (
    COMMAND_KIND,
    REPLICATION_ATTRIBUTE,
    Method,
    ReplicationState,
    StateMachine,
    resolve_type_hints,
)
from aegis_replication._classes.attributes import Attribute, DictAttribute
from aegis_replication._classes.failures import run_with_full_stack
from aegis_replication._classes.journal import Journal
from aegis_replication._classes.old_data.newer_fields import FieldsByPlace
from aegis_replication._classes.old_data.values import (
    LoggedDictAttribute,
    LoggedValueAttribute,
    SortingCodec,
    in_order,
    is_sortable,
)
from aegis_replication._classes.shapes import key_and_value, shape_of, without_aliases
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

    def _decode(self, encoded: EncodedInstance, attributes: dict[str, Attribute]) -> Generator[int, None, Instance]: ...

    def decode_command(self, call: bytes) -> Any: ...

    def _replication_state(self, attributes: dict[str, Attribute]) -> ReplicationState: ...

    def _reconcile(self, draft: Draft, attributes: dict[str, Attribute], rewritten: list[str]) -> Iterator[int]: ...

    def _begin(self, draft: Draft) -> None: ...

    def _attempt(self, targets: dict[Any, Any], command: Any) -> Any: ...

    def _find_changes(self, draft: Draft, attributes: dict[str, Attribute]) -> list[AnyEdit]: ...

    def _fail(
        self, draft: Draft, attributes: dict[str, Attribute], error: BaseException, repeat: Callable[[], Any] | None
    ) -> tuple[Failure, list[AnyEdit]]: ...


def prepare_replay(runner: Runner) -> Callable[[], ReplayingRunner]:
    """Return a function that returns the ReplayingRunner of a class, and makes it at its first call.

    The class's annotations are resolved and checked now, so that an error in them stops a start, and not a replay.
    """
    return cache(partial(ReplayingRunner, runner, resolve_type_hints(runner.cls, runner.cls.__qualname__)))


class ReplayingRunner:
    """The Replayer for a user's class: it runs logged calls exactly as the releases without effects do."""

    def __init__(self, runner: Runner, hints: dict[str, Any]) -> None:
        self._runner = runner
        self._old_attributes = {name: _make_attribute(runner, name, hints[name]) for name in runner._attributes}
        self._targets = {kind: _as_logged(each) for kind, each in runner._targets.items()}
        self._old_state = runner._replication_state(self._old_attributes)

    def make_draft(self, encoded: EncodedInstance, index: int) -> Generator[int, None, Draft]:
        """Return a draft for `replay`, in steps. Attributes keep the forms that releases without effects read."""
        instance = yield from self._runner._decode(encoded, self._old_attributes)  # a view has today's values
        draft = Draft(instance, encoded, index, [])
        instance[REPLICATION_ATTRIBUTE] = self._old_state
        for name, attribute in self._old_attributes.items():
            is_whole_dict = not isinstance(attribute, type(self._runner._attributes[name]))
            if is_whole_dict or name not in encoded.values:
                instance[name] = attribute.normalized(instance[name])  # which sorts the dicts beside sets
        yield from self._runner._reconcile(draft, self._old_attributes, [])
        for name, attribute in self._old_attributes.items():
            if isinstance(attribute, DictAttribute):
                encoded.items_of(name)  # those releases read no slices of a dict
        return draft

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
        runner._begin(draft)
        try:
            result = runner._attempt(self._targets, command)
        except KeyboardInterrupt:
            raise
        except MemoryError:
            raise MemoryError(
                f"{type(command).__name__} ran out of memory on this node. If it stops every node, change it to reject "
                "such arguments by raising an error, and restart the nodes: the command was not applied anywhere"
            ) from None
        except RecursionError as error:
            failure, changes = self._fail(draft, error, None)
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
            return self._fail(draft, error, lambda: runner._attempt(self._targets, decode()))
        try:
            return result, self._keep_fields(draft, runner._find_changes(draft, self._old_attributes))
        except TypeError as error:
            raise IncompatibleVersion(str(error)) from None
        finally:
            runner._journal.end()

    def _fail(self, draft: Draft, error: BaseException, repeat: Callable[[], Any] | None) -> tuple[Any, list[AnyEdit]]:
        """Undo a call that has raised, and return its Failure and the changes of order."""
        failure, changes = self._runner._fail(draft, self._old_attributes, error, repeat)
        return failure, self._keep_fields(draft, changes)

    def _keep_fields(self, draft: Draft, changes: list[AnyEdit]) -> list[AnyEdit]:
        """Return changes that keep the stored fields which the class lacks. Raises TypeError if they might not."""
        fields = FieldsByPlace()
        attributes: dict[str, Any] = self._old_attributes
        kept = [attributes[each.attribute].keep_fields(each, draft.encoded, fields) for each in changes]
        fields.require_kept()
        return kept


def _make_attribute(runner: Runner, name: str, hint: Any) -> Attribute:
    """Return an attribute as releases without effects have it. They handle an aliased dict as a whole."""
    common = name, hint, f"{runner.kind}.{name}", runner._journal
    pair = key_and_value(hint)
    if pair is None and not is_sortable(shape_of(hint)):  # those releases refuse the class
        pair = key_and_value(without_aliases(hint))
    return LoggedDictAttribute(*common, *pair) if pair else LoggedValueAttribute(*common)


def _as_logged(target: Any) -> Any:
    """Return a runner's target whose method gets ordered sets and the default decimal context, and sorts its result."""
    method: Method = target.method
    has_text_set = shape_of(method.arguments).has_text_set

    def bound(*arguments: Any) -> Any:
        """Call the method."""
        setcontext(DefaultContext)  # which sets a copy
        return run_replicated(target.bound, *(map(in_order, arguments) if has_text_set else arguments))

    return target._replace(bound=bound, answer=partial(method.answer, codec=SortingCodec(method.result.hint)))
