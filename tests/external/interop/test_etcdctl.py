"""etcdctl, and with it the Go client and its concurrency package. Any version from 3.4 on works."""

import json
import signal
from functools import partial

import aegis_replication.sync as aegis
from tests.external.interop.programs import run
from tests.support.waiting import until


def test_keys_txn_watch_lease_lock_and_elect_survive_kills(deployment, spawn):
    command = "etcdctl", f"--endpoints={deployment.urls}", "--command-timeout=30s", "--dial-timeout=30s"
    etcdctl, background = partial(run, *command), partial(spawn, *command)
    assert etcdctl("member", "list").count("started") == 2
    assert etcdctl("endpoint", "status", "--cluster").count("\n") == 1
    assert etcdctl("endpoint", "health").count("is healthy") == 2
    assert "aegis auth" in etcdctl("user", "list", check=False)
    lease, abandoned = (etcdctl("lease", "grant", ttl).split()[1] for ttl in ("30", "2"))
    etcdctl("put", "leased", "yes", f"--lease={lease}")
    watcher, keeper = background("watch", "--prefix", "k/", "--rev=1"), background("lease", "keep-alive", lease)
    holders = background("lock", "--ttl=60", "mutex"), background("elect", "office", "first")
    for program, text in zip((*holders, keeper), ("mutex/", "first", "keepalived")):
        program.wait_for(text)
    waiters = background("lock", "--ttl=60", "mutex"), background("elect", "office", "second")
    until("both wait", lambda: len(etcdctl("get", "m", "p", "--keys-only").split()) == 4)

    for number in deployment.outages():
        create = f'create("k/{number}") = "0"\n\nput k/{number} new\n\nget k/{number}\n\n'
        assert etcdctl("txn", stdin=create).split() == ["SUCCESS", "OK"]
        assert etcdctl("txn", stdin=create).split() == ["FAILURE", f"k/{number}", "new"]
        assert etcdctl("del", "--prefix", "k/") == "1"
        watcher.wait_for(f"DELETE\nk/{number}")

    assert " ".join(watcher.output.split()) == "PUT k/0 new DELETE k/0 PUT k/1 new DELETE k/1"
    for holder, waiter, text in zip(holders, waiters, ("mutex/", "second")):
        assert text not in waiter.output
        holder.stop(signal.SIGINT)
        waiter.wait_for(text)
    with aegis.connect(deployment.cluster.url) as db:
        assert db.get("leased").value == b"yes"
        version = db.put("native", "too")
    assert json.loads(etcdctl("get", "native", "-w", "json"))["kvs"][0]["mod_revision"] == version
    until("an abandoned lease expires", lambda: abandoned not in etcdctl("lease", "list"))
    assert "[leased]" in etcdctl("lease", "timetolive", "--keys", lease)
    etcdctl("lease", "revoke", lease)
    assert "yes" not in etcdctl("get", "leased")
    assert "yes" in etcdctl("get", "leased", f"--rev={version}")
    etcdctl("compact", str(version + 1))
    assert "has been compacted" in etcdctl("get", "leased", f"--rev={version}", check=False)

    deployment.start()
    with aegis.connect(deployment.cluster.url) as db:
        db.add_user("root", "admin")
        user = "--user=shop", f"--password={db.add_user('shop', 'write', prefix='shop/')}"
    assert etcdctl(*user, "lock", "shop/lock", "echo", "locked") == "locked"
    assert "permission denied" in etcdctl(*user, "get", "native", check=False)
    assert "user name is empty" in etcdctl("get", "native", check=False)
