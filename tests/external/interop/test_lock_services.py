"""jetcd and etcd-client-py, which use the Lock and Election services, beside etcdctl, which uses the keys directly."""

import os
import signal
import sys
from functools import partial
from pathlib import Path

import aegis_replication.sync as aegis
from tests.external.interop.programs import INSTALLED, run
from tests.support.certificate_sets import Certificates
from tests.support.free_ports import addresses
from tests.support.waiting import until

HERE = Path(__file__).parent
JETCD = "java", "-XX:TieredStopAtLevel=1", "-cp", f"{INSTALLED}/java/*", HERE / "JavaClient.java"


def tell(java, command, answer=None):
    """Send a command to JavaClient, and wait for its success, or for `answer`. "" doesn't wait."""
    os.write(java.process.stdin.fileno(), f"{command}\n".encode())
    java.wait_for(f"done: {command}" if answer is None else answer)


def wait_for_keys(etcdctl, prefix, count):
    until(
        f"{count} keys in {prefix}",
        lambda: run(*etcdctl, "get", "--prefix", prefix, "--keys-only").count(prefix) == count,
    )


def test_jetcd_etcd_client_py_and_etcdctl_exclude_each_other_through_a_leader_change(deployment, spawn):
    etcdctl, cluster = ("etcdctl", f"--endpoints={deployment.urls}", "--command-timeout=30s"), deployment.cluster
    first, java = spawn(*etcdctl, "lock", "--ttl=600", "job"), spawn(*JETCD, deployment.urls)
    first.wait_for("job/")
    tell(java, "lock job", "")
    wait_for_keys(etcdctl, "job/", 2)
    rust = spawn(INSTALLED / "patroni/bin/python", HERE / "rust_client.py", deployment.urls.split(",")[1], "job")
    wait_for_keys(etcdctl, "job/", 3)
    last = spawn(*etcdctl, "lock", "--ttl=600", "job")
    wait_for_keys(etcdctl, "job/", 4)

    cluster.nodes[cluster.wait_leader()].kill()

    turns = [
        (partial(first.stop, signal.SIGINT), java, "done: lock"),
        (partial(tell, java, "unlock"), rust, "locked"),
        (rust.process.stdin.close, last, "job/"),
    ]
    for number, (release, successor, text) in enumerate(turns):
        wait_for_keys(etcdctl, "job/", 4 - number)
        assert not any(granted in waiter.output for _, waiter, granted in turns[number:])
        release()
        successor.wait_for(text)


def test_jetcd_waiter_gets_the_lock_after_its_gateway_was_killed(deployment, spawn):
    etcdctl = "etcdctl", f"--endpoints={deployment.urls}", "--command-timeout=30s", "--dial-timeout=30s"
    holder, java = spawn(*etcdctl, "lock", "--ttl=600", "job"), spawn(*JETCD, deployment.urls)
    holder.wait_for("job/")
    tell(java, "lock job", "")
    wait_for_keys(etcdctl, "job/", 2)

    for _ in deployment.outages():
        wait_for_keys(etcdctl, "job/", 2)
    deployment.start()
    tell(java, "lock job", "")  # in case jetcd has used up its retries

    assert "done" not in java.output
    holder.stop(signal.SIGINT)
    java.wait_for("done: lock job")


def test_jetcd_locks_and_campaigns_with_tls_and_a_user(deployment, spawn, tmp_path):
    certificates, (address,) = Certificates(tmp_path / "certificates"), addresses(1)
    server, client = certificates.good("node", "g1").cert, certificates.good("client", "shop").cert
    with aegis.connect(deployment.cluster.url) as db:
        db.add_user("root", "admin")
        token = db.add_user("shop", "write", prefix="shop/")
    gateway = sys.executable, "-m", "aegis_replication.cli.main", "gateway", "etcd", "--listen", address
    spawn(*gateway, "--listen-cert", server, "--endpoints", deployment.cluster.endpoints).wait_for("serving")
    url, key = f"https://{address}", client.with_suffix(".key")
    etcdctl = "etcdctl", f"--endpoints={url}", f"--cacert={certificates.ca}", f"--cert={client}", f"--key={key}"
    etcdctl += "--user=shop", f"--password={token}"
    java = spawn(*JETCD, url, certificates.ca, client, key, "shop", token)

    tell(java, "lock shop/job")
    tell(java, "lock other", "permission denied")
    tell(java, "leader shop/office", "NoLeaderException")
    tell(java, "observe shop/office")
    tell(java, "campaign shop/office java", "observed: java")
    rival = spawn(*etcdctl, "elect", "shop/office", "etcdctl")
    wait_for_keys(etcdctl, "shop/office/", 2)
    tell(java, "proclaim again", "observed: again")

    assert "shop/office/" not in rival.output
    tell(java, "resign", "observed: etcdctl")
    rival.wait_for("shop/office/")
    tell(java, "proclaim late", "NotLeaderException")
