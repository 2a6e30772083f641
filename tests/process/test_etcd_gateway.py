"""The port of the etcd gateway: both protocols, their limits, TLS, and the refusals at the start."""

import asyncio
import gzip
import json
import socket
import ssl
from contextlib import ExitStack
from functools import partial

import aiohttp
import grpc
import pytest

import aegis_replication as aegis
from aegis_replication._gateway import budget, grpc_front, port, statuses
from aegis_replication._gateway.requests import TXN_DEPTH_MAX
from aegis_replication._gateway.schema import pb
from aegis_replication._gateway.security import read_certificate_tokens
from aegis_replication._gateway.server import make_client_factory, serve_etcd
from aegis_replication.errors import ConfigError
from tests.support.certificate_sets import Certificates
from tests.support.etcd_calls import etcd_client
from tests.support.free_ports import addresses
from tests.support.waiting import HUNG_SECONDS

ANY_PORT = "127.0.0.1:0"


def gateway_of(cluster, **options):
    return serve_etcd(lambda token: cluster.client(token=token), ANY_PORT, **options)


def nested(depth):
    operation = {"request_txn": nested(depth - 1)} if depth > 1 else {"request_put": {"key": b"k", "prev_kv": True}}
    return {"success": [operation]}


@pytest.fixture
async def etcd():
    async with aegis.LocalCluster(1) as cluster, gateway_of(cluster) as url, etcd_client(url) as client:
        yield client


async def test_grpc_and_json_share_one_port_and_json_watches_stream(etcd):
    async with etcd.session.post("/v3/watch", json={"create_request": {"key": "aw=="}}) as stream:
        assert json.loads(await stream.content.readline())["result"]["created"]
        await etcd.json("LeaseGrant", ID=-5, TTL=600)
        await etcd.grpc("Put", key=b"k", lease=-5)
        (event,) = json.loads(await stream.content.readline())["result"]["events"]

    assert event["kv"] == {"key": "aw==", "create_revision": "2", "mod_revision": "2", "version": "1", "lease": "-5"}
    for call in (etcd.grpc, etcd.json):
        assert (await call("Range", key=b"k"))["kvs"] == [event["kv"]]
        assert (await call("LeaseKeepAlive", ID=-5))["TTL"] == "600"
        assert (await call("Status"))["leader"] == (await call("MemberList"))["members"][0]["ID"]


@pytest.mark.long
async def test_stream_limit_rejects_new_streams_but_not_unary_calls(etcd, monkeypatch):
    monkeypatch.setattr(grpc_front, "STREAMS_MAX", 1_100)

    async def open_stream():
        stream = etcd.stub("Watch")([pb.WatchRequest(create_request={"key": b"k"})])
        assert (await stream.read()).created
        return stream

    async with asyncio.timeout(HUNG_SECONDS):
        streams = await asyncio.gather(*(open_stream() for _ in range(1_100)))

        assert "too many streams" in (await etcd.grpc("LeaseKeepAlive", ID=1))["message"]
        assert "header" in await etcd.grpc("Put", key=b"other")
        streams.pop().cancel()
        while "header" not in await etcd.grpc("LeaseKeepAlive", ID=1):
            pass


@pytest.mark.filterwarnings("ignore:Sending a large body")
async def test_bad_requests_are_refused_with_their_reason(etcd):
    deep = inner = pb.TxnRequest()
    for _ in range(200):
        inner = inner.success.add().request_txn

    for call in (etcd.grpc, etcd.json):
        assert (await call("Txn", **nested(TXN_DEPTH_MAX)))["succeeded"]
        assert "too many operations" in (await call("Txn", **nested(TXN_DEPTH_MAX + 1)))["message"]
        for size in (2**20 + 1, 1600 * 1024, 2400 * 1024):
            assert (await call("Put", key=b"k", value=bytes(size)))["message"] == statuses.REQUEST_TOO_LARGE.text
    with pytest.raises(grpc.RpcError, match="nested too deeply"):
        await etcd.stub("Txn")(deep)
    with pytest.raises(grpc.RpcError, match=r"(?s)UNIMPLEMENTED.*aegis backup"):
        await etcd.channel.unary_unary("/etcdserverpb.Maintenance/Snapshot")(b"")
    assert (await etcd.post("auth/enable", "{}"))["http"] == 501
    assert "base64" in (await etcd.post("kv/put", '{"key": "a b c d"}'))["message"]
    assert (await etcd.post("watch", "{"))["http"] == 400
    assert (await etcd.post("kv/put", '{"key": "aw=="}', {"Origin": "null"}))["http"] == 403


async def test_gzip_request_is_decompressed_by_the_gateway_within_the_size_limit(etcd):
    put = partial(etcd.stub("Put"), compression=grpc.Compression.Gzip)

    await put(pb.PutRequest(key=b"k", value=bytes(100_000)))

    assert (await etcd.stub("Range")(pb.RangeRequest(key=b"k"))).kvs[0].value == bytes(100_000)
    with pytest.raises(grpc.RpcError, match=f"(?s)INVALID_ARGUMENT.*{statuses.REQUEST_TOO_LARGE.text}"):
        await put(pb.PutRequest(key=b"k", value=bytes(3 * 2**20)))
    with pytest.raises(grpc.RpcError, match="malformed"):
        await etcd.channel.unary_unary("/etcdserverpb.KV/Put")(gzip.compress(b"\n\1k")[:-1])


def unread_range(protocol):
    """Return the bytes of a connection that asks for all keys. In HTTP/2, it grants no window beyond the first."""
    if protocol == "json":
        body = b'{"key": "AA==", "range_end": "AA=="}'
        return b"POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)

    def frame(kind, flags, stream, payload):
        return len(payload).to_bytes(3) + bytes((kind, flags)) + stream.to_bytes(4) + payload

    fields = {":method": "POST", ":scheme": "http", ":path": "/etcdserverpb.KV/Range", ":authority": "x"}
    fields |= {"content-type": "application/grpc", "te": "trailers"}
    headers = "".join(f"\0{chr(len(name))}{name}{chr(len(value))}{value}" for name, value in fields.items()).encode()
    message = pb.RangeRequest(key=b"\0", range_end=b"\0").SerializeToString()
    frames = frame(4, 0, 0, b"") + frame(1, 4, 1, headers) + frame(0, 1, 1, len(message).to_bytes(5) + message)
    return b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frames


@pytest.mark.parametrize("protocol", ["grpc", "json"])
async def test_clients_that_do_not_read_block_no_other_range(protocol, monkeypatch):
    monkeypatch.setattr(budget, "BUDGET_BYTES", 2**20)
    monkeypatch.setattr(budget, "READ_SECONDS", 0.0)
    held, dropped, hold = asyncio.Queue(), [], budget.Share.hold_until_read

    def hold_and_note(share, size_bytes, disconnect):
        hold(share, size_bytes, lambda: (dropped.append(share), disconnect()))
        held.put_nowait(share)

    monkeypatch.setattr(budget.Share, "hold_until_read", hold_and_note)
    async with aegis.LocalCluster(1) as cluster, gateway_of(cluster) as url, etcd_client(url) as etcd:
        for number in range(12):
            await etcd.grpc("Put", key=b"%d" % number, value=bytes(10**6))
        host, number = url.removeprefix("http://").split(":")
        with ExitStack() as stack:
            unread = []
            for _ in range(2):
                stack.enter_context(socket.create_connection((host, number))).sendall(unread_range(protocol))
                unread.append(await asyncio.wait_for(held.get(), HUNG_SECONDS))

            response = await getattr(etcd, protocol)("Range", key=b"\0", range_end=b"\0")

        assert (len(response["kvs"]), dropped) == (12, unread)


async def test_health_checks_and_peer_urls_are_served(etcd):
    check = etcd.channel.unary_unary("/grpc.health.v1.Health/Check")
    watch = etcd.channel.unary_stream("/grpc.health.v1.Health/Watch")

    assert await check(b"") == await watch(b"").read() == b"\x08\x01"
    with pytest.raises(grpc.RpcError, match="NOT_FOUND"):
        await check(b"\n\1x")
    for path in ("/livez", "/readyz", "/readyz/linearizable_read"):
        assert await (await etcd.session.get(path)).text() == "ok\n"
    (member,) = (await etcd.json("MemberList"))["members"]
    assert member["peerURLs"] == member["clientURLs"]


@pytest.mark.parametrize("protocol", ["grpc", "json"])
async def test_caller_that_cancels_its_lock_call_leaves_the_queue(etcd, protocol):
    call = getattr(etcd, protocol)
    await call("Lock", name=b"job")
    watch = etcd.stub("Watch")([pb.WatchRequest(create_request={"key": b"job/", "range_end": b"job0"})])
    await watch.read()
    waiter = asyncio.create_task(call("Lock", name=b"job"))
    (joined,) = (await watch.read()).events

    waiter.cancel()

    (left,) = (await watch.read()).events
    assert (left.type, left.kv.key) == (left.DELETE, joined.kv.key)


async def test_malformed_header_is_not_logged(etcd, caplog):
    url = (await etcd.session.get("/version")).url
    reader, writer = await asyncio.open_connection(url.host, url.port)

    writer.write(b"GET / HTTP/1.1\r\nAuthorization: secret\0\r\n\r\n")

    assert b"400" in await reader.read()
    assert "secret" not in caplog.text
    writer.close()


async def test_connection_beyond_the_limit_is_closed_and_the_others_go_on(etcd, monkeypatch):
    monkeypatch.setattr(port, "CONNECTIONS_MAX", 1)
    await etcd.grpc("Put", key=b"k")

    with pytest.raises(aiohttp.ClientError):
        await etcd.json("Put", key=b"k")

    assert (await etcd.grpc("Put", key=b"k"))["header"]["revision"] == "3"


def secure_client(url, tls):
    context, files = ssl.create_default_context(cafile=tls.ca), [tls.ca]
    context.set_alpn_protocols(["h2", "http/1.1"])
    if tls.cert:
        files += [tls.cert.with_suffix(".key"), tls.cert]
        context.load_cert_chain(tls.cert, files[1])
    return etcd_client(url, grpc.ssl_channel_credentials(*(file.read_bytes() for file in files)), context)


async def test_tls_caller_never_inherits_the_rights_of_the_gateways_certificate(tmp_path):
    inside, outside, (address,) = Certificates(tmp_path / "in"), Certificates(tmp_path / "out"), addresses(1)
    async with aegis.open(listen=address, tls=inside.good("node", "n1")) as db:
        token = await db.add_user("root", "admin")
        (tmp_path / "alice.token").touch(0o600)
        (tmp_path / "alice.token").write_text(token)
        options = {"tls": outside.good("node", "g1"), "certificate_tokens": read_certificate_tokens(tmp_path)}
        async with (
            serve_etcd(make_client_factory(address, tls=inside.good("client", "root")), ANY_PORT, **options) as url,
            secure_client(url, outside.good("client", "alice", ca=outside.ca)) as alice,
            secure_client(url, outside.good("client", "root", ca=outside.ca)) as unmapped,
            secure_client(url, outside.none()) as stranger,
            etcd_client(url.replace("https", "http")) as plain,
        ):
            for call in (alice.grpc, alice.json):
                assert "header" in await call("Put", key=b"k", value=bytes(200_000))
                assert (await call("Range", key=b"k"))["count"] == "1"
            for call in (unmapped.grpc, unmapped.json):
                assert (await call("Put", key=b"k"))["message"] == "etcdserver: user name is empty"
                assert "header" in await call("Put", token, key=b"k")
            for client in (stranger, plain):
                assert (await client.grpc("Put", token, key=b"k"))["code"] == 14
            assert "requires TLS" in await (await plain.session.get("/version")).text()


async def test_unprotected_port_beyond_loopback_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr("aegis_replication._gateway.server.is_loopback", lambda address: False)
    optional = Certificates(tmp_path / "certs").good("node", "g1", client_cert="optional")

    async with aegis.LocalCluster(1) as cluster:
        for tls, reason in ((None, "without TLS"), (optional, "no users")):
            with pytest.raises(ConfigError, match=reason):
                await gateway_of(cluster, tls=tls).__aenter__()


async def test_sharded_cluster_is_refused():
    async with aegis.LocalCluster(1, shards=2) as cluster:
        with pytest.raises(ConfigError, match="a single revision order"):
            await gateway_of(cluster).__aenter__()
