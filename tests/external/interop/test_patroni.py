"""Patroni with two PostgreSQL servers. It uses the JSON API."""

import json
import os
import pwd
import shutil
import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.external.interop.programs import ENVIRONMENT, INSTALLED, fetch, run
from tests.support.free_ports import addresses
from tests.support.waiting import until

TTL, LOOP_WAIT = 20, 2

# PostgreSQL doesn't run as root.
ACCOUNT = {} if os.geteuid() else {"user": "nobody", "group": pwd.getpwnam("nobody").pw_gid, "extra_groups": []}


class Member:
    """Patroni and its PostgreSQL server."""

    def __init__(self, name, home, deployment, spawn):
        self.api, self.address = addresses(2)
        self.bin = Path(shutil.which("initdb", path=ENVIRONMENT["PATH"])).resolve().parent
        self.config, self.data, self.python = home / f"{name}.yml", home / name, home / "patroni/bin/python"
        settings = {
            "scope": "test",
            "name": name,
            "etcd3": {"hosts": deployment.addresses},
            "restapi": {"listen": self.api, "connect_address": self.api},
            "watchdog": {"mode": "off"},
            "bootstrap": {"dcs": {"ttl": TTL, "loop_wait": LOOP_WAIT, "retry_timeout": 9}, "initdb": ["no-sync"]},
            "postgresql": {
                "listen": self.address,
                "connect_address": self.address,
                "data_dir": self.data,
                "bin_dir": self.bin,
                "pgpass": home / f"{name}.pgpass",
                "basebackup": {"checkpoint": "fast"},
                "parameters": {"unix_socket_directories": home},
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
            },
        }
        self.config.write_text(json.dumps(settings, default=str))
        self.patroni = spawn(self.python, "-m", "patroni", self.config, cwd=home, **ACCOUNT)

    def wait_until(self, **expected):
        until(
            f"{self.patroni.log}: {expected}", lambda: expected.items() <= fetch(f"http://{self.api}/patroni").items()
        )

    def wait_renewals(self, count):
        line = "the leader with the lock"
        target = self.patroni.output.count(line) + count
        until("the leader renews its lock", lambda: self.patroni.output.count(line) >= target)

    def sql(self, statement):
        return run(self.bin / "psql", f"postgresql://postgres@{self.address}", "-XAtc", statement)

    def kill(self):
        self.patroni.stop()
        command = self.bin / "pg_ctl", "stop", "-m", "immediate", "-D", self.data
        subprocess.run(command, capture_output=True, cwd=self.data.parent, **ACCOUNT)


@pytest.fixture
def start_member(deployment, spawn):
    with tempfile.TemporaryDirectory() as home, ExitStack() as members:
        shutil.copytree(INSTALLED / "patroni", f"{home}/patroni", symlinks=True)
        if ACCOUNT:
            shutil.chown(home, ACCOUNT["user"])

        def start(name):
            member = Member(name, Path(home), deployment, spawn)
            members.callback(member.kill)
            return member

        yield start


def test_bootstrap_switchover_and_failover_work_and_kills_cause_no_failover(deployment, start_member):
    first = start_member("first")
    first.wait_renewals(1)
    first.sql("create table marks as select 1 as mark")
    second = start_member("second")
    second.wait_until(replication_state="streaming")

    for _ in deployment.outages():
        first.wait_renewals(TTL // LOOP_WAIT // 2 + 1)  # both outages together outlast the lease
    first.wait_until(role="primary", timeline=1)
    assert "demot" not in first.patroni.output.lower()

    patronictl = first.python, first.python.with_name("patronictl"), "-c", first.config
    run(*patronictl, "switchover", "--leader", "first", "--candidate", "second", "--force")
    second.wait_until(role="primary", timeline=2)
    first.wait_until(replication_state="streaming")
    second.sql("insert into marks values (2)")
    until("the row is replicated", lambda: first.sql("select sum(mark) from marks") == "3")

    second.kill()
    first.wait_until(role="primary", timeline=3)
    first.sql("insert into marks values (3)")
    assert first.sql("select sum(mark) from marks") == "6"
