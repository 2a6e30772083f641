"""Tests of users on real nodes: `aegis auth`, certificates, HTTP pages, joining, and recovery from a lost token."""

import json
import subprocess
import time
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from aegis_replication import PermissionDenied, Tls, Unauthenticated, connect
from aegis_replication import open as open_database
from aegis_replication._client.rpc.tokens import new_token
from aegis_replication._tools.harness.processes import NodeProcess
from aegis_replication.cli import exit_codes
from aegis_replication.transport.certificates import Authority
from tests.process.copies import ORIGINAL

HUNG_SECONDS = 60.0

pytestmark = pytest.mark.usefixtures("small_segments")


def aegis(node: NodeProcess, token: str, line: str, code: int = exit_codes.OK) -> subprocess.CompletedProcess[str]:
    given = {"AEGIS_ENDPOINTS": node.client_address, "AEGIS_TIMEOUT": str(HUNG_SECONDS), "AEGIS_TOKEN": token}
    ran = ORIGINAL.run(*line.split(), text=True, timeout=2 * HUNG_SECONDS, **given)
    assert ran.returncode == code, ran.stderr
    return ran


def page(node: NodeProcess, path: str, token: str = "") -> tuple[int, str]:
    with closing(HTTPConnection(node.http_address, timeout=HUNG_SECONDS)) as connection:
        connection.request("GET", path, headers={"Authorization": f"Bearer {token}"} if token else {})
        answer = connection.getresponse()
        return answer.status, answer.read().decode()


def token_file(path: Path, token: str) -> str:
    path.touch(0o600)
    path.write_text(token + "\n")
    return str(path)


def test_operator_defines_users_and_regains_access_after_losing_the_token(cluster_of, tmp_path):
    node = cluster_of(count=1, http=True).nodes["n1"]
    node.start()
    root = aegis(node, "", "auth user add root --role admin").stdout.strip()
    shop = json.loads(aegis(node, root, "auth user add shop -o json").stdout)
    token = shop["token"]
    aegis(node, root, "auth role grant shop write --prefix o/")

    aegis(node, token, "kv put o/1 tea")
    aegis(node, token, "status")
    assert "lacks the role write on 'x'" in aegis(node, token, "kv put x 1", exit_codes.NOT_ALLOWED).stderr
    aegis(node, "", "kv get o/1", exit_codes.NOT_ALLOWED)
    aegis(node, "", "status", exit_codes.NOT_ALLOWED)
    assert (page(node, "/v1/status")[0], page(node, "/livez")) == (401, (200, "{}\n"))
    assert 'aegis_auth_failures_total{reason="denied"}' in page(node, "/metrics", token)[1]

    node.terminate()
    rescue = token_file(tmp_path / "rescue", new_token())
    node.environment = {**node.environment, "AEGIS_NODE__RESCUE_TOKEN_FILE": rescue}
    node.start()
    second = aegis(node, "", f"auth token add root --token-file {rescue}").stdout.strip()
    aegis(node, second, f"auth token revoke shop {shop['token_id']}")

    assert page(node, "/metrics", token)[0] == 401
    node.terminate()
    assert "user=(rescue) address=127.0.0.1 state=done: add token" in node.log_path.read_text()
    for path in filter(Path.is_file, node.directory.parent.rglob("*")):
        assert not any(each.encode() in path.read_bytes() for each in (root, token, second)), path


@pytest.mark.long
def test_node_joins_with_an_admin_token_and_enforces_access_rules(cluster_of, tmp_path):
    cluster = cluster_of(count=1)
    cluster.start()
    root = aegis(cluster.nodes["n1"], "", "auth user add root --role admin").stdout.strip()
    node = cluster.add("n2")
    node.options = [*node.options, "--learner", "--join-token-file", token_file(tmp_path / "root", root)]

    node.start()
    deadline = time.monotonic() + HUNG_SECONDS
    while "joined" not in node.log_path.read_text():
        assert time.monotonic() < deadline, node.log_tail()
        time.sleep(0.05)

    aegis(node, "", "kv get k", exit_codes.NOT_ALLOWED)
    aegis(node, root, "auth user add shop --role read --no-token")
    listed = [len(json.loads(aegis(node, root, f"auth {what} list -o json").stdout)) for what in ("role", "token")]
    assert listed == [2, 1]
    aegis(node, root, "auth role revoke shop read")
    aegis(node, root, "auth user remove shop")
    aegis(node, root, "auth user remove root", exit_codes.CONFLICT)
    aegis(node, root, "auth disable --yes")
    assert "no users" in aegis(cluster.nodes["n1"], "", "auth user list").stderr


@pytest.mark.parametrize(
    ("transport", "scheme"),
    [pytest.param("tcp", "aegis", marks=pytest.mark.tcp_only), pytest.param("grpc", "grpc", marks=pytest.mark.long)],
)
async def test_client_certificate_authenticates_a_user_and_node_certificate_an_admin(tmp_path, transport, scheme):
    authority = Authority.create(tmp_path / "certs")
    own = Tls(authority.issue("node", "n1").cert, client_cert="optional")
    alice, other = (Tls(authority.issue("client", name).cert) for name in ("alice", "other"))
    nobody = Tls(ca=tmp_path / "certs" / "ca.crt")
    async with open_database(listen="127.0.0.1:0", tls=own, transport=transport, timeout=HUNG_SECONDS) as db:
        root = await db.add_user("root", "admin")
        await db.add_user("alice", "write", prefix="a/", token=False)
        address = f"{scheme}://{db.node.options.peer_info.client_address}"

        async def put(key: str, tls: Tls, token: str = "") -> None:
            async with connect(address, tls=tls, token=token, timeout=HUNG_SECONDS) as client:
                await client.put(key, "1")

        await put("a/1", alice)
        await put("b", own)
        await put("c", nobody, root)
        for tls, error in ((alice, PermissionDenied), (other, Unauthenticated), (nobody, Unauthenticated)):
            with pytest.raises(error):
                await put("d", tls)

        assert await db.count() == 3
