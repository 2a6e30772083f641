"""The checks that a node's program can run the logged calls of users' classes, before FORMAT_EFFECTS."""

from collections.abc import Collection
from typing import Any, Final

import msgspec

from aegis_replication._base.ids import NodeId
from aegis_replication._classes.member_programs import MemberPrograms, Program, decode_program
from aegis_replication._keys.instances.classes import explain_missing
from aegis_replication._keys.instances.messages import CallInstance, InstanceCommand
from aegis_replication.errors import InvalidCommand

_NO_SESSION_PREFIX: Final = msgspec.msgpack.encode((b"", 0, 0, None)).removesuffix(msgspec.msgpack.encode(None))
"""The bytes that precede the body of a command without a session."""


def complete_call(programs: MemberPrograms, asked: InstanceCommand, leader: NodeId) -> Any:
    """Return a call of a user's class, or a deletion, as a log without effects holds it; see `MemberPrograms.complete`.

    Raises InvalidCommand if the call is malformed, or if a member lacks the class or can't read the call.
    """
    name, is_sole = asked.class_name, programs._runner is not None
    versions = programs if is_sole else programs._classes.get(name)
    if versions is None or versions._runner is None:
        raise InvalidCommand(f"{explain_missing(leader, name)}. Nothing was done")
    for node, program in () if is_sole else programs._differing_programs.items():
        if program is not None and name not in program.classes:
            raise InvalidCommand(f"{explain_missing(node, name)}. Nothing was done")
    if not isinstance(asked, CallInstance):
        return asked
    command = _NO_SESSION_PREFIX + versions._runner.replayer().by_position(asked.call)
    try:
        versions._machine.check(command)
    except InvalidCommand as error:
        raise InvalidCommand(versions.explain_unknown_command(command, leader) or str(error)) from None
    call = versions.complete(command).removeprefix(_NO_SESSION_PREFIX)
    return msgspec.Raw(call) if is_sole else CallInstance(name, asked.key, call)


def find_missing_in_classes(target: Program, voter: Program, classes: Collection[str]) -> str:
    """Name one of `classes`, or a command or parameter of one, that `voter` has and `target` lacks, or return "".

    Any node can apply effects, but it needs a class to run logged calls.
    """
    for name in sorted(voter.classes.keys() & classes):
        if name not in target.classes:
            return f"the class {name}"
        found, needed = decode_program(target.classes[name]), decode_program(voter.classes[name])
        if found is None or needed is None:
            continue
        if missing := found.find_missing_command(needed):
            return missing
        for tag, command in needed.commands.items():
            if added := command.names[len(found.commands[tag].parameters) :]:
                return f"the parameter `{added[0]}` of {name}.{command.name}"
    return ""
