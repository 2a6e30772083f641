"""kube-apiserver as a demanding client. This is a test, not a supported use."""

import secrets
from functools import partial

from aegis_replication._tools.harness.processes import free_ports
from tests.interop.programs import run
from tests.support.waiting import until


def test_create_list_watch_and_delete_survive_kills(deployment, spawn, tmp_path):
    (port,), key, token = free_ports(1), tmp_path / "accounts.key", secrets.token_hex()
    run("openssl", "genrsa", "-out", key, "2048")
    (tmp_path / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
    server = spawn(
        *("kube-apiserver", f"--etcd-servers={deployment.urls}", "--etcd-compaction-interval=5s"),
        *("--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", f"--secure-port={port}"),
        *("--endpoint-reconciler-type=none", "--service-cluster-ip-range=127.1.0.0/24", f"--cert-dir={tmp_path}"),
        *(f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}"),
        *(f"--service-account-issuer=https://127.0.0.1:{port}", f"--token-auth-file={tmp_path}/tokens.csv"),
        "--authorization-mode=RBAC",
    )
    command = (
        *("kubectl", f"--server=https://127.0.0.1:{port}", f"--token={token}", "--kubeconfig=/dev/null"),
        *(f"--certificate-authority={tmp_path}/apiserver.crt", f"--cache-dir={tmp_path}/cache"),
    )
    kubectl = partial(run, *command)
    wait_ready = partial(until, "readyz", lambda: kubectl("get", "--raw", "/readyz", check=False) == "ok")
    server.wait_for("Serving securely")
    wait_ready()
    kubectl("create", "configmap", "kept")
    events = "--output=jsonpath={.type}:{.object.metadata.name} "
    watcher = spawn(*command, "get", "configmaps", "--watch", "--output-watch-events", events)
    watcher.wait_for("ADDED:kept")

    for number in deployment.outages():
        wait_ready()
        kubectl("create", "configmap", f"m{number}", "--from-literal=a=1")
        kubectl("label", "configmap", f"m{number}", "color=red")
        assert kubectl("get", "configmaps", "--chunk-size=1", "-o", "name") == f"configmap/kept\nconfigmap/m{number}"
        kubectl("delete", "configmap", f"m{number}")
        watcher.wait_for(f"DELETED:m{number}")

    assert watcher.output.strip() == "ADDED:kept ADDED:m0 MODIFIED:m0 DELETED:m0 ADDED:m1 MODIFIED:m1 DELETED:m1"
