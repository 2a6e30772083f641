"""Makes a class of requests from each method of an engine that is marked with @command or @query.

Such a request is a map of the method's name and of the arguments that its caller gave. No log holds one.
"""

import copy
import inspect
from collections.abc import Callable, Iterable
from functools import cached_property, partial
from types import FunctionType
from typing import Any, Final, get_type_hints

import msgspec

from aegis_replication._values.annotations import has_pydantic_rules
from aegis_replication.errors import InvalidArgument
from aegis_replication.state_machine._requests import (
    DEFINE_IT,
    METHOD_FIELD,
    Command,
    Query,
    checked_decoder,
    is_method_request,
    result_decoder,
)
from aegis_replication.state_machine._shard_keys import has_key

COMMAND_OPTIONS: Final = frozenset(("timeout",))
QUERY_OPTIONS: Final = COMMAND_OPTIONS | {"consistency", "replica", "max_staleness"}
"""The options that a caller gives with a method's arguments. No parameter may have such a name."""


class MethodRequests:
    """The attribute `request` of a marked method. Calling it with the method's arguments returns their request."""

    is_of_engine = False  # whether an SQLiteEngine has the method

    def __init__(self, function: Callable[..., Any], *, is_command: bool, adds_data: bool = False) -> None:
        self._function, self.is_command, self._adds_data = function, is_command, adds_data
        self.options = COMMAND_OPTIONS if is_command else QUERY_OPTIONS

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        """Return the request of a call. Raises InvalidArgument if the arguments don't fit the signature."""
        kind = self.kind
        try:
            return kind(*args, **kwargs)
        except TypeError as error:
            raise InvalidArgument(f"{kind.__name__}({', '.join(kind.__struct_fields__)}): {error}") from None

    @cached_property
    def kind(self) -> type[msgspec.Struct]:
        """The class of the requests. It is made late, when the annotations can be resolved. Raises InvalidArgument."""
        function = self._function
        name = ".".join(function.__qualname__.split(".")[-2:])
        try:
            hints = get_type_hints(function, include_extras=True)
        except NameError as error:
            raise InvalidArgument(f"{name}: {error}: {DEFINE_IT}") from None
        if "return" not in hints:
            raise InvalidArgument(f"{name} has no return annotation: add `-> None` or the type")
        parameters = [*inspect.signature(function).parameters.values()][1:]
        fields = {each.name: self._field(name, each, hints) for each in parameters}
        by_keyword = [fields.pop(each.name) for each in parameters if each.kind is each.KEYWORD_ONLY]
        base: Any = Command if self.is_command else Query
        define = partial(msgspec.defstruct, name, module=function.__module__, array_like=False, tag_field=METHOD_FIELD)
        declared = {"__orig_bases__": (base[hints["return"]],), **({"adds_data": True} if self._adds_data else {})}
        parent = define(by_keyword, bases=(base,), namespace=declared, kw_only=True)
        kind = define([*fields.values()], bases=(parent,), tag=function.__name__)
        result_decoder(kind)
        return kind

    def _field(self, method: str, parameter: inspect.Parameter, hints: dict[str, Any]) -> Any:
        """Return a parameter as a field. Its default is left to the node, unless the client needs it as a key."""
        name, what = parameter.name, f"{method}: parameter {parameter.name}"
        if parameter.kind not in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
            raise InvalidArgument(f"{what} is variadic or positional-only, but arguments travel by name: change it")
        if name in self.options or name == "adds_data":
            raise InvalidArgument(f"{what} is reserved for an option: choose another name")
        if name not in hints:
            raise InvalidArgument(f"{what} has no type: annotate it")
        checked_decoder(hint := hints[name], what)
        if has_pydantic_rules(hint):
            raise InvalidArgument(f"{what} has a rule of pydantic outside a model: use a model, or msgspec.Meta")
        if parameter.default is parameter.empty:
            return name, hint
        if has_key(hint):
            return name, hint, msgspec.field(default_factory=partial(copy.deepcopy, parameter.default))
        return name, hint, msgspec.UNSET


def requests_of(member: object) -> MethodRequests | None:
    """Return the maker of a marked method's requests; None for any other object."""
    found = getattr(member, "request", None) if type(member) is FunctionType or inspect.isroutine(member) else None
    return found if isinstance(found, MethodRequests) else None


def marked_methods(cls: type) -> dict[str, MethodRequests]:
    """Return the marked methods of a class by name. An override keeps its base's mark, unless it has `@handles`."""
    marked: dict[str, MethodRequests] = {}
    for name, member in (item for base in reversed(cls.__mro__) for item in vars(base).items()):
        if found := requests_of(member):
            marked[name] = found
        elif name in marked and hasattr(member, "_handled"):
            del marked[name]
    return marked


def arguments_of(request: msgspec.Struct) -> dict[str, Any]:
    """Return the arguments that the caller of a method has given."""
    arguments = msgspec.structs.asdict(request)
    if not request.__struct_defaults__:  # so no argument can be omitted
        return arguments
    return {name: each for name, each in arguments.items() if each is not msgspec.UNSET}


def as_handled(request: Any, kinds: Iterable[Any]) -> Any:
    """Return a method's request as one for the override among `kinds`, if any. Raises InvalidArgument."""
    if is_method_request(given := type(request)):
        for kind in filter(is_method_request, kinds):
            if kind.__struct_config__.tag == given.__struct_config__.tag:
                try:
                    return kind(**arguments_of(request))
                except TypeError as error:
                    raise InvalidArgument(f"{request!r:.200} doesn't fit {kind.__name__}: {error}") from None
    return request
