"""The units of deploy/systemd on three booted machines, installed and restored with the commands of deploy.md."""

import re
import signal
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.external.networks.nspawn import (
    BUILD_SECONDS,
    DEBIAN,
    HOST_AUTHORITIES,
    ROOT,
    SYSTEM_PATH,
    Container,
    Sandbox,
    build,
    require,
    run,
)
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(BUILD_SECONDS + 300)  # the first test includes the installation

GUIDE = (ROOT / "docs/how-to/deploy.md").read_text()
NODES = {"db1": "n1", "db2": "n2", "db3": "n3"}
AEGIS = "/opt/aegis/bin/aegis"
JOIN = r"""sed -i '/^peers = \[/,/^]/c join = ["db1:7480"]' /etc/aegis/aegis.toml"""


def documented(fragment):
    """Return the one block of commands in deploy.md that contains `fragment`."""
    (block,) = [
        block for block in re.findall(r"^```sh\n(.*?)^```", GUIDE, re.DOTALL | re.MULTILINE) if fragment in block
    ]
    return block


def installation():
    """Return the documented installation in two parts: that of the program, and that of one node's files."""
    program, separator, files = documented("useradd").partition("install -d /etc/aegis")
    return program, separator + files


class Machine:
    """A booted Debian, whose shell runs as root in a clone of the project."""

    def __init__(self, sandbox, host):
        self.node = NODES[host]
        self._sandbox, self._host, self._root = sandbox, host, sandbox.directory / host / "root"
        script = """cd "$1"; mkdir -p "$2/root" "$2/upper" "$2/work"
            mount -t overlay -o "lowerdir=installed:$3,upperdir=$2/upper,workdir=$2/work" overlay "$2/root"
            : >"$2/root/etc/machine-id" """
        sandbox.shell(script, sandbox.directory, host, DEBIAN)
        sandbox.write_names(self._root)
        self._boot()

    def _boot(self):
        self._container = Container(self._sandbox, self._host, self._root, "systemd", ["--boot", "--console=passive"])
        state = "systemctl is-system-running"
        until(f"{self._host} boots", lambda: self.attempt(state).stdout.strip() in ("running", "degraded"))

    def reboot(self):
        self._container.stop(signal.SIGRTMIN + 4)  # systemd's signal for powering off
        self._boot()

    def attempt(self, script, *, check=False):
        return self._container.shell(f"cd /clone\n{script}", {"PATH": SYSTEM_PATH}, check=check)

    def shell(self, script):
        return self.attempt(script, check=True).stdout.strip()

    def aegis(self, command):
        options = f"--endpoints db1:7480,db2:7480,db3:7480 --tls-cert /etc/aegis/{self.node}.crt --timeout 60"
        return self.shell(f"{AEGIS} {command} {options}")

    def unit(self, name):
        return self.shell(f"systemctl show aegis --value --property {name}")

    def journal(self):
        return self.shell("journalctl --no-pager --lines 60 --unit aegis --unit aegis-backup")

    def install(self):
        """Replace what an earlier test left with a new node, which isn't started."""
        self.attempt("systemctl stop aegis aegis-backup.timer aegis-backup")
        self.shell("rm -rf /etc/aegis /var/lib/aegis /var/lib/aegis.old /var/lib/aegis-backups")
        self.shell(installation()[1].replace("certs/n1", f"certs/{self.node}"))
        names = f"s/n1/{self.node}/; s/db1/{self._host}/"
        self.shell(f"sed -i -E '/^(node_id|peer_advertise|tls_cert)/{{{names}}}' /etc/aegis/aegis.toml")


@pytest.fixture(scope="module")
def booted(tmp_path_factory):
    require(tmp_path_factory.mktemp("probe"))
    directory = tmp_path_factory.mktemp("systemd")
    script = """cd "$1"; mkdir installed work root
        mount -t overlay -o "lowerdir=$2,upperdir=installed,workdir=work" overlay root
        mkdir root/clone; (cd "$3"; cp -a pyproject.toml README.md LICENSE src deploy "$1/root/clone")
        cp "$4" root/authorities.crt; cp -L --remove-destination /etc/resolv.conf /etc/hosts root/etc
        chroot root env -i PATH=/usr/sbin:/usr/bin PIP_CERT=/authorities.crt sh -ec "cd /clone; $5" """
    build(script, directory, DEBIAN, ROOT, HOST_AUTHORITIES, installation()[0])
    for command in ("init", "node n1 n2 n3", "client backup"):
        run(
            "env",
            "-C",
            directory / "installed/clone",
            Path(sys.executable).with_name("aegis"),
            "cert",
            *command.split(),
        )
    with closing(Sandbox(directory, list(NODES))) as sandbox:
        sandbox.prepare()
        yield [Machine(sandbox, host) for host in NODES]


@pytest.fixture
def machines(booted):
    """Three machines whose nodes are installed, but not started."""
    for machine in booted:
        machine.install()
    yield booted
    for machine in booted:
        print(machine.journal())  # shown if the test failed


@pytest.fixture
def cluster(machines):
    """Three machines with ready nodes, which all hold the key "kept"."""
    for machine in machines:
        machine.shell("systemctl enable --now --no-block aegis")
    wait_ready(machines)
    machines[0].aegis("kv put kept before --consistency all")
    return machines


def wait_ready(machines):
    until("all nodes are ready", lambda: all(machine.unit("StatusText") == "ready" for machine in machines))


def back_up(machine):
    """Install and run the backup service, and return its file."""
    machine.shell(documented("enable --now aegis-backup.timer"))
    machine.shell("systemctl start aegis-backup")
    return machine.shell("ls /var/lib/aegis-backups/*.backup | tail -n 1")


def assert_rebuilt_from_db1(cluster):
    """Check the owner of db1's files, let the other nodes join, and find the key "kept"."""
    first, *others = cluster
    assert first.shell("find /var/lib/aegis ! -user aegis -o ! -group aegis") == ""
    for machine in others:
        machine.shell(f"{JOIN}; systemctl start aegis")
    until("three nodes vote", lambda: len(re.findall(r"\bvoter\b", first.aegis("node list"))) == 3)
    first.aegis("status")
    assert others[-1].aegis("kv get kept") == "before"


def test_a_restart_returns_when_the_node_is_ready(cluster):
    for machine in cluster:
        assert machine.shell("systemctl restart aegis; systemctl show aegis -p StatusText") == "StatusText=ready"


def test_a_start_without_a_majority_succeeds_and_says_that_the_node_is_not_ready(machines):
    machines[0].shell("systemctl enable --now aegis")
    assert machines[0].unit("StatusText").startswith("not ready: ")
    for machine in machines[1:]:
        machine.shell("systemctl enable --now aegis")
    wait_ready(machines)


@pytest.mark.parametrize("file", ["aegis.toml", "n3.crt"])
def test_a_restart_fails_on_a_bad_file(cluster, file):
    done = cluster[2].attempt(f"echo 'tsl = 1' >/etc/aegis/{file}; systemctl restart aegis")
    assert done.returncode != 0
    assert "Job for aegis.service failed" in done.stderr


def test_a_reload_right_after_a_restart_keeps_the_process(cluster):
    machine = cluster[2]
    pid = machine.shell("systemctl restart aegis; systemctl show aegis --value -p MainPID; systemctl reload aegis")
    until("the node reloads", lambda: "reloaded its certificates" in machine.shell(f"journalctl _PID={pid}"))
    assert machine.unit("MainPID") == pid


def test_a_node_writes_only_to_its_directory(cluster):
    touch = f"nsenter --mount --target {cluster[0].unit('MainPID')} touch"
    cluster[0].shell(f"{touch} /var/lib/aegis")
    for path in ("/etc/aegis", "/opt/aegis", "/var/lib"):
        assert "Read-only file system" in cluster[0].attempt(f"{touch} {path}").stderr


def test_a_node_returns_after_a_kill_and_after_a_reboot(cluster):
    machine = cluster[1]
    machine.shell("systemctl kill --signal KILL --kill-whom main aegis")
    until("systemd restarts the node", lambda: machine.unit("NRestarts") == "1")
    wait_ready(cluster)
    machine.reboot()
    wait_ready(cluster)
    machine.aegis("kv put kept after --consistency all")


def test_the_documented_restore_brings_back_the_backup_of_the_service(cluster):
    file = back_up(cluster[0])
    cluster[0].aegis("kv put kept after")
    for machine in cluster:
        machine.shell(documented("mv /var/lib/aegis "))
    cluster[0].shell(documented("restore FILE.backup").replace("FILE.backup", file))
    assert_rebuilt_from_db1(cluster)


def test_the_documented_recovery_as_root_keeps_the_owner(cluster):
    for machine in cluster[1:]:
        machine.shell(documented("mv /var/lib/aegis "))
    cluster[0].shell(documented("cluster recover").replace("--unsafe", "--unsafe --yes"))
    assert_rebuilt_from_db1(cluster)
