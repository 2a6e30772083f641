"""The limit on the nesting of a call's arguments."""

import pytest

import aegis_replication as aegis
from aegis_replication._core.objects.methods import Call, decode_call, encode_call
from aegis_replication._core.objects.values import ARGUMENT_DEPTH_MAX


def test_argument_of_an_object_that_no_node_would_decode_is_refused_as_too_deep():
    value = 0
    for _ in range(ARGUMENT_DEPTH_MAX):
        value = [value]

    assert decode_call(encode_call(Call((), "set", (value,), {}))).args == (value,)
    with pytest.raises(aegis.InvalidArgument, match="nested too deeply"):
        encode_call(Call((), "set", ([value],), {}))
