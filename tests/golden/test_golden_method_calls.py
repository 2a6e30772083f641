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
    entry_format: {
        name: {part: bytes.fromhex(text) for part, text in call.items()}
        for name, call in json.loads(Path(__file__).with_name(f"method-calls-{entry_format}.json").read_text()).items()
    }
    for entry_format in (16, 17)
}

pytestmark = pytest.mark.parametrize("entry_format", STORED)


def with_set_fields(value):
    """Return a value together with the fields that were set in its models, which `==` may ignore."""
    return value, msgspec.to_builtins(value, enc_hook=lambda model: model.model_dump(exclude_unset=True))


def contents(call, entry_format):
    """Return a call's request and recording as plain values. The names of a model's set fields come in any order."""

    def opened(code, data):
        text, set_fields = msgspec.msgpack.decode(data)
        return code, type(text), json.loads(text), {path: sorted(names) for path, names in set_fields.items()}

    if entry_format == 16:
        place, status, value, changes = msgspec.msgpack.decode(call["recording"])
        others = place, status, changes
    else:
        others = msgspec.msgpack.decode(call["recording"])
        [(_, floor, sequences, [value])] = others["sessions"]  # the name is random
        others["sessions"] = floor, sequences
    request, result = (msgspec.msgpack.decode(each, ext_hook=opened) for each in (call["request"], value))
    return request, result, others


@pytest.mark.parametrize("name", CALLS)
def test_node_reads_the_stored_request(name, entry_format):
    decode = request_decoder({type(request) for request, _ in CALLS.values()})

    assert with_set_fields(decode(STORED[entry_format][name]["request"])) == with_set_fields(CALLS[name][0])


@pytest.mark.parametrize("name", CALLS)
def test_client_reads_the_result_of_the_stored_recording(name, entry_format):
    (request, expected), recording = CALLS[name], STORED[entry_format][name]["recording"]
    if entry_format == 16:
        value = recordings.unpack(recording).value
    else:
        [(*_, [value])] = recordings.unpack_run(recording).sessions

    result = result_decoder(type(request)).decode(value)

    assert with_set_fields(result) == with_set_fields(expected)


@pytest.mark.usefixtures("small_segments")
async def test_the_same_calls_are_sent_and_recorded_as_the_stored_ones(entry_format, tmp_path):
    made = await make_calls(tmp_path, entry_format)

    assert {name: contents(call, entry_format) for name, call in made.items()} == {
        name: contents(call, entry_format) for name, call in STORED[entry_format].items()
    }
