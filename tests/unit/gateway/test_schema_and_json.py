"""The gateway's schema against that of an etcd client, and the framing of JSON requests."""

import gzip
import tracemalloc
from random import Random

import pytest
from aetcd.rpc import kv_pb2, rpc_pb2

from aegis_replication._gateway.json_codec import parse_request, split_objects
from aegis_replication._gateway.requests import MESSAGE_BYTES_MAX, decompress
from aegis_replication._gateway.schema import pb
from aegis_replication._gateway.statuses import EtcdError
from tests.support import variants

NEWER_THAN_THE_CLIENT = {"storageVersion", "dbSizeQuota", "downgradeInfo"}
# tests/external/interop checks these messages against etcd.
UNKNOWN_TO_THE_CLIENT = (
    "Downgrade",
    "AuthStatus",
    "Health",
    "Lock",
    "Unlock",
    "Campaign",
    "Proclaim",
    "Leader",
    "Resign",
)


def describe(message):
    return {
        field.name: (
            (field.number, field.type, field.is_repeated, bool(field.containing_oneof)),
            field.message_type and field.message_type.name,
            field.enum_type and {value.name: value.number for value in field.enum_type.values},
        )
        for field in message.DESCRIPTOR.fields
        if field.name not in NEWER_THAN_THE_CLIENT
    }


async def split(*chunks):
    async def arrive():
        for chunk in chunks:
            yield chunk

    return [each async for each in split_objects(arrive())]


def test_every_field_matches_the_descriptors_of_a_client():
    theirs = vars(kv_pb2) | vars(rpc_pb2)
    names = {name for name in vars(pb) if name in theirs or not name.startswith(UNKNOWN_TO_THE_CLIENT)}

    assert {name: describe(getattr(pb, name)) for name in names} == {name: describe(theirs[name]) for name in names}


async def test_json_objects_are_split_correctly_at_any_chunk_boundary():
    objects = [rb'{"a": "}\"\\", "b": [{}, {}]}', b"\n{}", b' {"unfinished']
    body = b"".join(objects)

    for cut in range(len(body)):
        assert await split(body[:cut], body[cut:]) == objects


@variants.quick("bytes")
@pytest.mark.parametrize("body", [b"[" * 100_001, b'{"key": "' + b"A" * 2**22], ids=["parts", "bytes"])
async def test_oversized_object_is_refused_before_it_ends(body):
    with pytest.raises(EtcdError, match="too large"):
        await split(body)


@variants.quick("\\/")
@pytest.mark.parametrize("slash", [rb"\/", rb"\u002f"])
async def test_string_escapes_do_not_count_towards_the_json_complexity_limit(slash):
    body = b'{"value": "%b"}' % (slash * 400_000)

    (text,) = await split(body[:100_001], body[100_001:])

    assert parse_request(pb.PutRequest, text).value == b"\xff" * 300_000


def test_lock_names_are_base64_but_user_names_are_text():
    assert parse_request(pb.AuthenticateRequest, b'{"name": "a.b c"}').name == "a.b c"
    with pytest.raises(EtcdError, match="name must be encoded in base64"):
        parse_request(pb.LockRequest, b'{"name": "my.locks!"}')


@pytest.mark.parametrize(
    ("kind", "body", "names"),
    [
        (pb.TxnRequest, b'{"compare": [{"result": "not_equal"}]}', "EQUAL, GREATER, LESS, NOT_EQUAL"),
        (pb.TxnRequest, b'{"failure": [{"requestTxn": {"compare": [{"target": "value"}]}}]}', "VERSION, CREATE, MOD"),
        (pb.RangeRequest, b'{"sortOrder": "DESC"}', "NONE, ASCEND, DESCEND"),
        (pb.RangeRequest, b'{"sort_target": "9"}', "KEY, VERSION"),
        (pb.WatchRequest, b'{"create_request": {"filters": ["NOPUT", ""]}}', "NOPUT, NODELETE"),
    ],
    ids=["result", "nested", "order", "number", "filter"],
)
def test_unknown_name_of_an_enums_value_is_refused_with_the_valid_ones(kind, body, names):
    with pytest.raises(EtcdError, match=f"must be one of {names}"):
        parse_request(kind, body)


def test_enums_value_may_be_a_name_or_a_number_and_unknown_fields_are_ignored():
    body = b'{"compare": [{"result": "LESS"}, {"result": 2}, {"result": "2"}, {"result": null}], "x": {"result": "y"}}'

    assert [each.result for each in parse_request(pb.TxnRequest, body).compare] == [2, 2, 2, 0]


def test_decompression_stops_at_the_size_limit():
    largest, oversized = gzip.compress(bytes(MESSAGE_BYTES_MAX)), gzip.compress(bytes(10 * MESSAGE_BYTES_MAX), 1)
    assert len(decompress(largest)) == MESSAGE_BYTES_MAX

    tracemalloc.start()
    try:
        with pytest.raises(EtcdError, match="request is too large"):
            decompress(oversized)
        assert tracemalloc.get_traced_memory()[1] < 3 * MESSAGE_BYTES_MAX
    finally:
        tracemalloc.stop()


@pytest.mark.filterwarnings("ignore::FutureWarning")
def test_json_field_of_any_type_parses_or_raises_invalid_argument():
    random, verdicts = Random(1), set()
    values = [
        "null",
        "1",
        "1e999",
        "-1.5",
        "true",
        '"a b"',
        '"YQ=="',
        '"Y"',
        "[]",
        "[null]",
        "[[1]]",
        "[1]",
        "{}",
        '"é"',
    ]
    for name, kind in vars(pb).items():
        for field in kind.DESCRIPTOR.fields if name.endswith("Request") else ():
            for value in (*values, str(random.getrandbits(70)), "[" * 2000 + "]" * 2000):
                try:
                    verdicts.add(isinstance(parse_request(kind, f'{{"{field.name}": {value}}}'.encode()), kind))
                except EtcdError as error:
                    verdicts.add(error.status.code.name)

    assert verdicts == {True, "INVALID_ARGUMENT"}


@pytest.mark.parametrize("encoded", [rb"Yg==\r\n", rb"Yg=\n=", rb"Y\r\ng==", rb"Yg== "])
def test_line_breaks_in_base64_are_ignored(encoded):
    assert parse_request(pb.PutRequest, b'{"key": "%b"}' % encoded).key == b"b"


@pytest.mark.parametrize(
    "id", [b"7.587862072907194e+18", b'"7.587862072907194E18"', b"-9007199254740993.0", b'".7587862072907194e19"']
)
def test_id_that_a_float_would_round_is_refused(id):
    with pytest.raises(EtcdError, match="would be rounded"):
        parse_request(pb.TxnRequest, b'{"success": [{"request_put": {"lease": %b}}]}' % id)


@pytest.mark.parametrize(
    ("text", "id"),
    [(b"60.0", 60), (b"1e18", 10**18), (b"9007199254740993", 2**53 + 1), (b'"9007199254740993"', 2**53 + 1)],
)
def test_exact_id_is_accepted_in_any_notation(text, id):
    assert parse_request(pb.PutRequest, b'{"lease": %b}' % text).lease == id


def test_rounded_float_is_accepted_in_a_field_that_is_no_id():
    text = b'{"limit": 9.223372036854775e18, "unknown": [1.7984999991234568e18, "12345678901234567e01"]}'

    assert parse_request(pb.RangeRequest, text).limit == 2**63 - 1024
