"""Tests of real nodes with TLS: rejected callers, and enabling TLS and rotating certificates under load."""

import asyncio
import http.client
import os
import shutil
import signal
import socket
import ssl
import sys
import time
from contextlib import closing
from importlib.util import find_spec
from pathlib import Path

import pytest

from aegis_replication import Cluster, Tls, connect, sync
from aegis_replication._core.consensus.messages import AppendEntries
from aegis_replication._core.protocol import wire
from aegis_replication._tools.bench.crowd import hold_connections
from aegis_replication._tools.harness.processes import Connection, free_ports, local_sharding
from aegis_replication.cli.main import main
from aegis_replication.errors import PermissionDenied, Refused, Unauthenticated
from aegis_replication.log import FORMAT_HIGHEST, EntryId
from aegis_replication.state_machine import commands
from aegis_replication.transport.addresses import parse_address
from aegis_replication.transport.tls import Credentials
from tests.support.certificate_sets import Certificates, external

pytestmark = pytest.mark.usefixtures("small_segments")

HUNG_SECONDS = 60.0
GRPC = pytest.param("grpc", "grpc", marks=pytest.mark.skipif(not find_spec("grpc"), reason="grpcio is not installed"))
HIGH_TERM = 1_000_000
# Without a session, so that the node would apply it each time that it comes.
COUNT_UP = wire.encode_hello(wire.Hello("client", 2, 2)) + wire.encode_request(
    wire.COMMAND, 1, 1, commands.encode_command(b"", 1, 1, commands.Increment(b"count"))
)


def until(is_true) -> None:
    deadline = time.monotonic() + HUNG_SECONDS
    while not is_true():
        assert time.monotonic() < deadline, "hung"
        time.sleep(0.02)


def converse(address: str, tls: Tls | None, message: bytes, *, packets: int = 2) -> tuple[bytes, bytes]:
    """Send `message`, and read `packets` or to the end. Returns the answer or TLS alert, and the bytes on the wire."""
    with socket.create_connection(parse_address(address, what=""), HUNG_SECONDS) as plain:
        if tls is None:
            plain.sendall(message)
            return b"".join(iter(lambda: plain.recv(65536), b"")), message
        incoming, outgoing, recorded, answer = ssl.MemoryBIO(), ssl.MemoryBIO(), b"", b""
        wrapped = Credentials(tls).current().dialing.wrap_bio(incoming, outgoing)
        while len(wire.split_packets(answer, 1 << 20)[0]) < packets:
            try:
                message = message and message[wrapped.write(message) :]
                if not (more := wrapped.read(65536)):
                    break
                answer += more
            except ssl.SSLWantReadError:
                recorded += (data := outgoing.read())
                plain.sendall(data)
                assert incoming.write(plain.recv(65536)), "closed without a reason"
            except ssl.SSLError as error:
                return str(error).encode(), recorded
        return answer, recorded


def play_again(address: str, recorded: bytes) -> None:
    """Send recorded bytes, and wait until the node has answered them."""
    with socket.create_connection(parse_address(address, what=""), HUNG_SECONDS) as plain:
        plain.sendall(recorded)
        assert plain.recv(65536)


def fetch(node, path: str, ca: Path | None, cert: Path | None = None) -> tuple[int, str]:
    """Return a page as an ordinary, strict HTTPS client gets it; without `ca` by plain HTTP."""
    connection = http.client.HTTPConnection(node.http_address, timeout=HUNG_SECONDS)
    if ca:
        context = ssl.create_default_context(cafile=ca)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        if cert:
            context.load_cert_chain(cert, Path(cert).with_suffix(".key"))
        connection = http.client.HTTPSConnection(node.http_address, timeout=HUNG_SECONDS, context=context)
    with closing(connection):
        connection.request("GET", path)
        with connection.getresponse() as answer:
            return answer.status, answer.read().decode()


def term_of(cluster) -> int:
    return cluster.status(["n1"], timeout=HUNG_SECONDS)["n1"]["groups"]["1"]["term"]


@pytest.fixture
def alone(cluster_of):
    """A single-node cluster that requires TLS, its node, and its certificate authority. The node leads throughout."""
    cluster = cluster_of(count=1, tls=True, http=True)
    cluster.start()
    cluster.wait_caught_up()
    return cluster, cluster.nodes["n1"], Certificates(cluster.directory / "certs")


def test_peer_messages_require_the_sending_nodes_own_certificate(cluster_of):
    cluster = cluster_of(count=2, tls=True, http=True)
    cluster.start()
    cluster.wait_caught_up()
    incarnation = int(cluster.status()["n2"]["incarnation"], 16)
    cluster.nodes["n2"].kill()
    node, certs = cluster.nodes["n1"], Certificates(cluster.directory / "certs")
    hello = wire.Hello(
        "peer",
        2,
        2,
        "tests",
        "n2",
        target="n1",
        format_highest=FORMAT_HIGHEST,
        incarnation=incarnation,
        configuration=99,
        configuration_term=HIGH_TERM,
    )
    take_over = wire.encode_hello(hello) + wire.encode_message(1, AppendEntries(HIGH_TERM, EntryId(0, 0), 0, 1))

    def refusals() -> float:
        _, metrics = fetch(node, "/metrics", certs.ca, cluster.tls.cert)
        return float(metrics.partition('aegis_peer_connections_closed_total{reason="refused"}')[2].split()[0])

    def answer_to(tls: Tls | None) -> bytes:
        return converse(node.peer_address, tls, take_over, packets=1)[0]

    assert b"requires TLS" in answer_to(None)
    assert b"certificate required" in answer_to(certs.none())
    assert b"certificate expired" in answer_to(certs.expired("node", "n2"))
    assert b"unknown ca" in answer_to(certs.foreign("node", "n2"))
    assert b"belongs to node n3, not to 'n2'" in answer_to(certs.good("node", "n3"))
    (certs.ca.parent / "n2.crt").unlink()
    assert b"client n2, which is not a node" in answer_to(certs.good("client", "n2"))
    assert term_of(cluster) < HIGH_TERM

    (certs.ca.parent / "n2.crt").unlink()
    _, recorded = converse(node.peer_address, certs.good("node", "n2"), take_over, packets=1)
    until(lambda: term_of(cluster) >= HIGH_TERM)  # so the same bytes do change the state, from the right sender
    before = refusals()
    play_again(node.peer_address, recorded)
    until(lambda: refusals() > before)


@pytest.mark.long
@pytest.mark.tcp_only  # it records raw packets, which a gRPC port for clients refuses
def test_invalid_clients_and_replayed_traffic_change_nothing(alone):
    cluster, node, certs = alone
    bad = {
        "requires TLS": None,
        "requires a certificate": certs.none(),
        "certificate expired": certs.expired("client", "old"),
        "unknown ca": certs.foreign("client", "admin"),
    }

    for reason, tls in bad.items():
        assert reason.encode() in converse(node.client_address, tls, COUNT_UP)[0]
        with pytest.raises(Refused, match=reason):
            Connection(node.client_address, tls=tls, timeout=HUNG_SECONDS)
        with pytest.raises(Refused, match=reason), sync.connect(cluster.endpoints, tls=tls, timeout=HUNG_SECONDS) as db:
            db.increment("count")
    for _ in range(2):
        _, recorded = converse(node.client_address, cluster.tls, COUNT_UP)
    play_again(node.client_address, recorded)

    with sync.connect(cluster.endpoints, tls=cluster.tls, timeout=HUNG_SECONDS) as db:
        assert db.increment("count") == 3
    assert b"count" not in recorded
    until(lambda: "refused 127.0.0.1: this port requires TLS" in node.log_path.read_text())


def test_status_and_metrics_need_a_certificate_but_probes_do_not(alone):
    cluster, node, certs = alone

    renewed = certs.authority.issue("node", "n1", days=9, renew=True)
    _, metrics = fetch(node, "/metrics", certs.ca, cluster.tls.cert)

    figures = dict(line.rsplit(" ", 1) for line in metrics.splitlines() if line.startswith("aegis_tls_"))
    assert {name: float(value) for name, value in figures.items()} == {
        'aegis_tls_expiry_timestamp_seconds{certificate="node"}': renewed.expires.timestamp(),
        'aegis_tls_expiry_timestamp_seconds{certificate="authority"}': certs.authority.own.expires.timestamp(),
        'aegis_tls_plain_connections{door="clients"}': 0,
        'aegis_tls_plain_connections{door="peers"}': 0,
        "aegis_tls_reload_failed": 0,
    }
    assert fetch(node, "/livez?verbose", certs.ca) == (200, "{}\n")
    assert [fetch(node, "/v1/status", ca)[0] for ca in (None, certs.ca)] == [400, 403]


@pytest.mark.long
def test_commands_work_despite_slow_connections_and_node_files_are_owner_only(alone):
    cluster, node, _ = alone
    target = ["--endpoints", cluster.endpoints, "--tls-cert", cluster.tls.cert]
    bench = "bench kv --clients 2 --keys 8 --value-bytes 99000 --seconds 0.1 --warmup-seconds 0 --allow-memory"

    with hold_connections(node.client_address, cluster.tls, idle=4, slow=4):
        codes = [main([*words.split(), *target]) for words in ("kv put a b --timeout 60", "status --timeout 60", bench)]

    assert codes == [0, 0, 0]
    assert node.terminate() == 0
    assert not [path for path in node.directory.rglob("*") if path.stat().st_mode & 0o077]


@pytest.mark.long
async def test_ca_and_all_certificates_are_rotated_under_load(cluster_of, loaded, tmp_path):
    cluster = cluster_of(tls=True)
    old, new = Certificates(cluster.directory / "certs"), Certificates(tmp_path / "new")
    dismissed = old.good("client", "dismissed")
    cluster.start()

    async def write_on_new_connections() -> None:
        async with connect(cluster.endpoints, tls=cluster.tls, timeout=HUNG_SECONDS) as db:
            await db.put("new", "connection")
        await load.wait_more(50)

    def trust(*authorities: Path) -> None:
        (tmp_path / "bundle").write_bytes(b"".join(each.read_bytes() for each in authorities))
        (tmp_path / "bundle").replace(old.ca)

    await asyncio.to_thread(cluster.wait_caught_up)
    async with loaded(cluster, 1) as load:
        trust(old.ca, new.ca)
        new.authority.own.key.replace(old.authority.own.key)
        for role, name in [*(("node", name) for name in cluster.nodes), ("client", "admin")]:
            await write_on_new_connections()
            Certificates(old.ca.parent).good(role, name)
        trust(new.ca)
        await write_on_new_connections()
        cluster.add("n4").start()  # its links are new, and it knows only the new authority
        await asyncio.to_thread(cluster.wait_answering, "n4", timeout=HUNG_SECONDS)
        await load.finish()

        assert await load.find_lost() == []
    assert not load.unknown
    for node in cluster.nodes.values():
        with pytest.raises(Refused, match="unknown ca"):
            Connection(node.client_address, tls=dismissed, timeout=HUNG_SECONDS)


@pytest.mark.long
async def test_running_cluster_turns_tls_on_node_by_node(cluster_of, loaded, tmp_path):
    cluster, certs = cluster_of(), Certificates(tmp_path / "certs")
    cluster.start()

    for mode, client in (("prefer", None), ("require", certs.good("client", "alice"))):
        cluster.tls = client
        async with loaded(cluster, 1) as load:
            for name, node in cluster.nodes.items():
                await load.wait_more(100)
                assert await asyncio.to_thread(node.terminate) == 0
                node.environment |= {
                    "AEGIS_NODE__TLS": mode,
                    "AEGIS_NODE__TLS_CERT": str(certs.good("node", name).cert),
                }
                node.start()
                await asyncio.to_thread(cluster.wait_answering, name, timeout=HUNG_SECONDS)
            await load.finish()
            assert (await load.find_lost(), load.unknown) == ([], 0)
        async with connect(cluster.endpoints, tls=client, timeout=HUNG_SECONDS) as db:
            for task in range(len(load.least)):  # the next load counts from zero
                await db.delete(f"count/{task}")

    with pytest.raises(Refused, match="requires TLS"):
        Connection(cluster.nodes["n1"].client_address, timeout=HUNG_SECONDS)


@pytest.mark.parametrize(("transport", "scheme"), [("tcp", "aegis"), GRPC])
def test_clients_send_sni_and_each_port_negotiates_its_protocol(tmp_path, transport, scheme):
    certs, (port, http_port), names, chosen = Certificates(tmp_path / "certs"), free_ports(2), [], []
    alice, where = certs.good("client", "alice"), {"listen": f"127.0.0.1:{port}", "http": f"127.0.0.1:{http_port}"}
    proxy = Credentials(alice).current().dialing
    proxy.set_alpn_protocols(["h2", "http/1.1"])

    with sync.open(**where, tls=certs.good("node", "n1"), transport=transport, timeout=HUNG_SECONDS) as db:
        for each in (port, http_port):
            with proxy.wrap_socket(socket.create_connection(("127.0.0.1", each), HUNG_SECONDS)) as wrapped:
                chosen.append(wrapped.selected_alpn_protocol())
        accepting = db.node.client_ports[-1].credentials.current().accepting["clients"]
        accepting.sni_callback = lambda _socket, name, _context: names.append(name)
        Connection(f"{scheme}://localhost:{port}", tls=alice, timeout=HUNG_SECONDS).close()
        blocking_name, names[:] = names[0], []
        with sync.connect(f"{scheme}://localhost:{port}", tls=alice, timeout=HUNG_SECONDS) as client:
            client.count()

    assert chosen == ["h2", "http/1.1"]
    assert blocking_name == names[0] == "localhost"


@pytest.mark.parametrize(("transport", "scheme"), [("tcp", "aegis"), GRPC])
@pytest.mark.parametrize(("client_cert", "error"), [("require", Refused), ("optional", Unauthenticated)])
def test_invalid_certificate_subject_is_reported_as_the_cause(tmp_path, transport, scheme, client_cert, error):
    certs, address = Certificates(tmp_path / "certs"), f"127.0.0.1:{free_ports(1)[0]}"
    own = certs.good("node", "n1", client_cert=client_cert)
    causes = {"CN=A B,OU=aegis-client": "'A B' is invalid", "CN=a,OU=sales": "0 roles", "OU=aegis-client": "0 common"}

    with sync.open(listen=address, tls=own, transport=transport, timeout=HUNG_SECONDS) as db:
        db.add_user("root", "admin")
        for subject, cause in causes.items():
            tls = Tls(external(certs.ca.with_name("a.crt"), subject, certs.ca))
            with (
                pytest.raises(error, match=cause),
                sync.connect(f"{scheme}://{address}", tls=tls, timeout=HUNG_SECONDS) as client,
            ):
                client.count()


def test_sighup_reloads_certificates_without_stopping_the_node(alone):
    cluster, node, _ = alone

    os.kill(node.pid, signal.SIGHUP)
    until(lambda: "reloaded its certificates" in node.log_path.read_text())

    assert term_of(cluster)
    assert node.terminate() == 0


@pytest.mark.long
def test_closed_terminal_stops_a_node_cleanly(cluster_of):
    window, terminal = os.openpty()
    attach = "import os, sys; os.dup2(os.open(sys.argv[1], os.O_RDWR), 0); os.execv(sys.argv[2], sys.argv[2:])"
    cluster = cluster_of(count=1, prefix=(sys.executable, "-c", attach, os.ttyname(terminal)))
    cluster.start()
    cluster.wait_caught_up()

    os.close(terminal)
    os.close(window)

    assert cluster.nodes["n1"].process.wait(HUNG_SECONDS) == 0


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, 2])
async def test_node_certificate_has_admin_rights_only_while_the_node_is_a_member(cluster_of, shards):
    cluster = cluster_of(count=1, tls=True, sharding=local_sharding(shards, 1))
    cluster.start()
    url, node = cluster.url, cluster.add("n2")
    node.options = [*node.options, "--learner"]
    as_node = {"tls": Tls(cluster.directory / "certs" / "n2.crt"), "timeout": HUNG_SECONDS}

    async def assert_denied(client, why: str) -> None:
        for call in (client.get("k"), client.put("k", "x"), client.add_user("x"), client.add_node("n3", address)):
            with pytest.raises(PermissionDenied, match=why):
                await call

    async def join(count: int) -> None:
        await asyncio.to_thread(until, lambda: node.log_path.read_text().count(": joined") == count)

    address = node.peer_address
    async with connect(url, tls=cluster.tls, timeout=HUNG_SECONDS) as root, connect(url, **as_node) as db:
        await root.add_user("root", "admin")
        await assert_denied(db, "n2 is not a member")
        node.start()
        await join(1)
        await db.put("k", "member")

        await (Cluster(db).decommission("n2") if shards else db.remove_node("n2"))
        await db.remove_node("n2")  # as after a lost reply

        await assert_denied(db, "n2 was removed")
        cluster.kill_all()
        shutil.rmtree(node.directory)
        cluster.start()
        await asyncio.to_thread(until, lambda: "so its certificate has no role" in node.log_path.read_text())
        await assert_denied(db, "n2 was removed")
        await root.add_node("n2", address, voter=False)
        await join(2)
        assert (await db.get("k")).value == b"member"
