"""The text of a value in the file of a failed command."""

from dataclasses import dataclass, field

import attrs
import msgspec
import pydantic
import pytest

from aegis_replication._values.source_text import source_text


@dataclass
class Login:
    name: str
    password: str = field(repr=False)


class ModelLogin(pydantic.BaseModel):
    name: str
    password: str = pydantic.Field(repr=False)


@attrs.define
class AttrsLogin:
    name: str
    password: str = attrs.field(repr=False)


class MaskedLogin(msgspec.Struct):
    name: str
    password: str

    def __repr__(self) -> str:
        return f"MaskedLogin(name={self.name!r}, password=***)"


@pytest.mark.parametrize("kind", [Login, ModelLogin, AttrsLogin, MaskedLogin])
def test_field_that_repr_hides_is_left_out(kind):
    assert source_text([kind(name="ada", password="secret")]) == f"[{kind.__name__}(name='ada')]"
