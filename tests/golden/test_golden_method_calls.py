"""The stored calls of methods, and Pydantic's models in requests and results, keep their meaning and their encoding."""

import json
from pathlib import Path

import msgspec
import pytest

from aegis_replication._core.engines import recordings
from aegis_replication.state_machine._request_codecs import request_decoder
from aegis_replication.state_machine._requests import result_decoder
from tests.golden.make_method_calls import CALLS, make_calls

STORED = {
    name: {part: bytes.fromhex(text) for part, text in call.items()}
    for name, call in json.loads(Path(__file__).with_name("method-calls-16.json").read_text()).items()
}


def with_set_fields(value):
    """Return a value together with the fields that were set in its models, which `==` may ignore."""
    return value, msgspec.to_builtins(value, enc_hook=lambda model: model.model_dump(exclude_unset=True))


def contents(call):
    """Return a call's request and recording as plain values. The names of a model's set fields come in any order."""

    def opened(code, data):
        text, set_fields = msgspec.msgpack.decode(data)
        return code, type(text), json.loads(text), {path: sorted(names) for path, names in set_fields.items()}

    place, status, value, changes = msgspec.msgpack.decode(call["recording"])
    request, result = (msgspec.msgpack.decode(each, ext_hook=opened) for each in (call["request"], value))
    return request, place, status, result, changes


@pytest.mark.parametrize("name", CALLS)
def test_node_reads_the_stored_request(name):
    decode = request_decoder({type(request) for request, _ in CALLS.values()})

    assert with_set_fields(decode(STORED[name]["request"])) == with_set_fields(CALLS[name][0])


@pytest.mark.parametrize("name", CALLS)
def test_client_reads_the_result_of_the_stored_recording(name):
    request, expected = CALLS[name]

    result = result_decoder(type(request)).decode(recordings.unpack(STORED[name]["recording"]).value)

    assert with_set_fields(result) == with_set_fields(expected)


@pytest.mark.usefixtures("small_segments")
async def test_the_same_calls_are_sent_and_recorded_as_the_stored_ones(tmp_path):
    made = await make_calls(tmp_path)

    assert {name: contents(call) for name, call in made.items()} == {name: contents(STORED[name]) for name in STORED}
