"""The leader logs the values of default factories although other nodes' programs differ in unrelated ways."""

from dataclasses import dataclass, field
from random import Random
from typing import Literal

import msgspec

import aegis_replication as aegis
from aegis_replication.state_machine._user.fields import requires_all_fields
from aegis_replication.state_machine._user.instance_classes import with_classes
from aegis_replication.state_machine._user.machine import machine_for
from aegis_replication.state_machine._user.member_programs import MemberPrograms, Program, describe_commands


@dataclass
class Item:
    id: int = field(default_factory=lambda: 7)


def box(label_type):
    class Box(aegis.StateMachine):
        @aegis.command
        def add(self, label: label_type, item: Item) -> None: ...

    return Box


def logged_call(cls, member_description):
    programs = MemberPrograms(machine_for(cls))
    programs.record_member_program("n2", member_description)
    logged = programs.complete(msgspec.msgpack.encode([b"", 0, 0, ["add", None, {}]]))
    return msgspec.msgpack.decode(logged, type=list[msgspec.Raw])[3]


def test_factory_is_logged_while_the_type_of_another_parameter_differs():
    call = logged_call(box(Item | None), describe_commands(machine_for(box(None))))

    assert msgspec.msgpack.decode(call) == ["add", None, {"id": 7}]


def test_call_requires_all_fields_while_only_a_parameter_without_fields_differs():
    assert requires_all_fields(logged_call(box(int | None), describe_commands(machine_for(box(None)))))


def test_factory_of_a_very_large_class_is_logged_if_the_member_has_the_same_version():
    own, other = (box(Literal[Random(seed).randbytes(4_000).hex()] | None) for seed in (1, 2))

    for member, item in ((own, {"id": 7}), (other, {})):
        description = Program(describe_commands(with_classes(machine_for(), [member]))).classes["Box"]
        assert msgspec.msgpack.decode(logged_call(own, description)) == ["add", None, item]
