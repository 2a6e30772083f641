"""Tests of `parse_endpoints`: valid and invalid cluster addresses."""

import pytest

from aegis_replication._client.rpc.endpoints import parse_endpoints
from aegis_replication.errors import InvalidArgument


@pytest.mark.parametrize(
    ("text", "endpoints"),
    [
        ("aegis://n1:7480,n2:7480", ("n1:7480", "n2:7480")),
        ("n1:7480,n2:7480", ("n1:7480", "n2:7480")),
        ("grpc://n1/, grpc://n2:81", ("n1:7480", "n2:81")),
        ("aegis://n1", ("n1:7480",)),
        ("aegis://n1/", ("n1:7480",)),
        ("n1, n2:81 ,n1", ("n1:7480", "n2:81")),
        ("[::1]", ("[::1]:7480",)),
        ("aegis://[::1]:99,127.0.0.1", ("[::1]:99", "127.0.0.1:7480")),
    ],
)
def test_scheme_and_port_are_optional(text: str, endpoints: tuple[str, ...]) -> None:
    assert parse_endpoints(text) == endpoints


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", "names 0 nodes"),
        ("aegis://", "names 0 nodes"),
        ("etcd://n1:2379", "etcd:// is not supported"),
        ("grpc://n1,aegis://n2", "different schemes"),
        ("n1:port", "host:port"),
        ("n1:0", "host:port"),
        ("::1", "host:port"),
        (",".join(f"n{number}" for number in range(65)), "names 65 nodes: give 1 to 64"),
        (7480, "give text such as 'aegis://n1:7480,n2:7480'"),
    ],
)
def test_invalid_address_is_rejected_with_an_example(text: str, said: str) -> None:
    with pytest.raises(InvalidArgument, match=said):
        parse_endpoints(text)


@pytest.mark.parametrize("text", ["aegis://root:secret@n1:7480", "https://secret@n1"])
def test_token_in_an_address_is_rejected_without_being_echoed(text: str) -> None:
    with pytest.raises(InvalidArgument, match="--token-file") as raised:
        parse_endpoints(text)

    assert "secret" not in str(raised.value)
