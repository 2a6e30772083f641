"""The gateway's schema against that of an etcd client, and the framing of JSON requests."""

from random import Random

import pytest
from aetcd.rpc import kv_pb2, rpc_pb2

from aegis_replication._gateway.json_codec import parse_request, split_objects
from aegis_replication._gateway.schema import pb
from aegis_replication._gateway.statuses import EtcdError

NEWER_THAN_THE_CLIENT = {"storageVersion", "dbSizeQuota", "downgradeInfo"}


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
    theirs, names = vars(kv_pb2) | vars(rpc_pb2), vars(pb).keys() - {"DowngradeInfo"}

    assert {name: describe(getattr(pb, name)) for name in names} == {name: describe(theirs[name]) for name in names}


async def test_objects_are_found_wherever_a_body_is_cut():
    objects = [rb'{"a": "}\"\\", "b": [{}, {}]}', b"\n{}", b' {"unfinished']
    body = b"".join(objects)

    for cut in range(len(body)):
        assert await split(body[:cut], body[cut:]) == objects


@pytest.mark.parametrize("body", [b"[" * 100_001, b'{"key": "' + b"A" * 2**22], ids=["parts", "bytes"])
async def test_an_oversized_object_is_refused_before_it_ends(body):
    with pytest.raises(EtcdError, match="too large"):
        await split(body)


@pytest.mark.filterwarnings("ignore::FutureWarning")
def test_fields_of_any_type_give_a_request_or_a_clear_error():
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
