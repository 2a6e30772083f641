"""Tests of unions of classes as the type of a collection or queue: which are refused, and that the advice works."""

from dataclasses import dataclass, make_dataclass
from typing import Annotated, Any, Literal, NamedTuple, TypeAliasType, TypedDict

import attrs
import msgspec
import pydantic
import pytest

from aegis_replication._client.collections.codecs import json_codec
from aegis_replication._values.field_errors import FieldError
from aegis_replication.errors import InvalidArgument
from tests.support import variants

MAKERS: dict[str, Any] = {
    "dataclass": lambda name, fields: make_dataclass(name, fields.items()),
    "attrs": lambda name, fields: attrs.define(type(name, (), {"__annotations__": fields})),
    "TypedDict": TypedDict,
    "struct": lambda name, fields: msgspec.defstruct(name, fields.items()),
}


@dataclass
class Mail:
    to: str


class MailModel(pydantic.BaseModel):
    to: str


class UrgentModel(pydantic.BaseModel):
    kind: Literal["urgent"]
    to: str


class MailStruct(msgspec.Struct, tag_field="kind", tag="mail"):
    to: str


class UrgentStruct(msgspec.Struct, tag_field="kind", tag="urgent"):
    to: str


STORED = json_codec(Mail).encode(Mail("ada"))


@variants.quick("attrs-False")
@pytest.mark.parametrize("has_literals", [False, True])
@pytest.mark.parametrize("maker", MAKERS)
def test_union_of_untagged_classes_is_refused_with_the_types_that_work(maker: str, has_literals: bool) -> None:
    old = MAKERS[maker]("Old", {"to": str} | ({"kind": Literal["old"]} if has_literals else {}))
    new = MAKERS[maker]("New", {"to": list[str]} | ({"kind": Literal["new"]} if has_literals else {}))
    alias = TypeAliasType("alias", old)
    outer = make_dataclass("Outer", [("mail", old | new)])

    for kind in (old | new, old | new | None, list[old | new], Annotated[old, "note"] | new, alias | new, outer):
        with pytest.raises(InvalidArgument, match=r"between Old and New\): use one class.*pydantic.*tag=True"):
            json_codec(kind)


@pytest.mark.parametrize("other", [dict[str, int], MailStruct])
def test_union_of_a_dataclass_and_another_json_object_is_refused(other: Any) -> None:
    with pytest.raises(InvalidArgument, match="can't choose between Mail and "):
        json_codec(Mail | other)


def test_union_of_models_needs_a_model_around_it() -> None:
    with pytest.raises(InvalidArgument, match="any class that contains their union"):
        json_codec(make_dataclass("Outer", [("mail", MailModel | UrgentModel)]))

    outer = pydantic.create_model("Outer", mail=(MailModel | UrgentModel, ...))
    assert json_codec(outer).decode(b'{"mail":%s}' % STORED) == outer(mail=MailModel(to="ada"))


@pytest.mark.parametrize("other", [Literal["none"], NamedTuple("Pair", [("to", str)])])
def test_member_that_is_no_json_object_is_not_named_as_ambiguous(other: Any) -> None:
    with pytest.raises(InvalidArgument, match=r"between Mail and MailStruct\)"):
        json_codec(Mail | MailStruct | other)


def test_other_unsupported_type_gets_no_advice_on_unions() -> None:
    with pytest.raises(InvalidArgument, match="change it, or give codec="):
        json_codec(tuple[MailStruct | UrgentStruct, Mail | None, list[int] | set[int]])


def test_class_with_defaults_reads_values_of_the_old_dataclass() -> None:
    @dataclass
    class Wider:
        to: str | list[str]
        is_urgent: bool = False

    codec = json_codec(Wider)

    assert codec.decode(STORED) == Wider("ada")
    assert codec.decode(codec.encode(Wider(["ada"], True))) == Wider(["ada"], True)


@pytest.mark.parametrize("kind", [MailModel | UrgentModel, UrgentModel | MailModel | None])
def test_union_of_models_reads_values_of_the_old_dataclass(kind: Any) -> None:
    codec = json_codec(kind)
    urgent = UrgentModel(kind="urgent", to="ada")

    assert codec.decode(STORED) == MailModel(to="ada")
    assert codec.decode(codec.encode(urgent)) == urgent


def test_union_of_pydantic_dataclasses_reads_values_of_the_old_dataclass() -> None:
    old = pydantic.dataclasses.dataclass(make_dataclass("Old", [("to", str)]))
    new = pydantic.dataclasses.dataclass(make_dataclass("New", [("to", str), ("kind", Literal["new"])]))
    codec = json_codec(old | new)

    assert codec.decode(STORED) == old("ada")
    assert codec.decode(codec.encode(new("ada", "new"))) == new("ada", "new")


def test_union_of_tagged_structs_reads_old_values_only_if_a_field_holds_the_tag() -> None:
    with_literal = make_dataclass("Old", [("to", str), ("kind", Literal["mail"])])
    codec = json_codec(MailStruct | UrgentStruct)

    assert codec.decode(codec.encode(UrgentStruct("ada"))) == UrgentStruct("ada")
    assert codec.decode(json_codec(with_literal).encode(with_literal("ada", "mail"))) == MailStruct("ada")
    with pytest.raises(FieldError, match="kind"):
        codec.decode(STORED)
