"""The leader logs the values of default factories although other nodes' programs differ in unrelated ways."""

from dataclasses import dataclass, field

import msgspec

import aegis_replication as aegis
from aegis_replication.state_machine._user.machine import machine_for
from aegis_replication.state_machine._user.member_programs import MemberPrograms, describe_commands


@dataclass
class Item:
    id: int = field(default_factory=lambda: 7)


def box(size_type):
    class Box(aegis.StateMachine):
        @aegis.command
        def add(self, size: size_type, item: Item) -> None: ...

    return machine_for(Box)


def logged_item(programs):
    logged = programs.complete(msgspec.msgpack.encode([b"", 0, 0, ["add", 1, {}]]))
    return msgspec.msgpack.decode(logged)[3][2]


def test_factory_is_logged_while_the_type_of_another_parameter_differs():
    programs = MemberPrograms(box(int))
    programs.record_member_program("n2", describe_commands(box(int | None)))

    assert logged_item(programs) == {"id": 7}


def test_node_without_a_description_keeps_factories_out_only_while_it_is_a_member():
    programs = MemberPrograms(box(int))
    programs.record_member_program("n2", b"")

    programs.set_members(["n1"], non_members=["n2"])
    assert logged_item(programs) == {"id": 7}
    programs.set_members(["n1", "n2"])
    assert logged_item(programs) == {}
