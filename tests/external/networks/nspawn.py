"""Containers of systemd-nspawn on a private network, and the Debian root from which they are made."""

import os
import shutil
import subprocess
import sys
import uuid
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from tests.support.waiting import HUNG_SECONDS, until

ROOT = Path(__file__).parents[3]
DEBIAN = ROOT / "build/networks/debian"
"""The root that install.sh makes. Tests never change it."""

HOST_AUTHORITIES = Path("/etc/ssl/certs/ca-certificates.crt")
"""The host's CA certificates, which pip also needs in the Debian root if it uses a proxy."""

SYSTEM_PATH = "/usr/sbin:/usr/bin"
BUILD_SECONDS = 900.0
_UNSHARE = ("unshare", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child")

Word = str | Path


def run(*command: Word, check: bool = True, seconds: float = 2 * HUNG_SECONDS) -> subprocess.CompletedProcess[str]:
    """Run a command, and show its output if it fails."""
    done = subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=seconds, check=False
    )
    assert not (check and done.returncode), f"{command} exited with {done.returncode}\n{done.stdout}{done.stderr}"
    return done


def build(script: str, *arguments: Word) -> str:
    """Run a shell script that reaches the host's network, for pip, but whose mounts and processes end with it."""
    return run(*_UNSHARE, "sh", "-ec", script, "sh", *arguments, seconds=BUILD_SECONDS).stdout


def require(directory: Path, *programs: str) -> None:
    """Skip the test unless this machine has the programs, and permits namespaces and an overlay in `directory`."""
    if sys.platform != "linux" or os.geteuid() != 0:
        pytest.skip("needs root on Linux")
    needed = ("ip", "nsenter", "pgrep", "systemd-nspawn", "unshare", *programs)
    if missing := [program for program in needed if shutil.which(program) is None]:
        pytest.skip(f"needs {', '.join(missing)}")
    if not DEBIAN.exists():
        pytest.skip("needs the Debian root that tests/external/networks/install.sh makes with debootstrap")
    probe = """cd "$1"; mkdir lower upper work; mount -t overlay -o lowerdir=lower,upperdir=upper,workdir=work x lower
        ip link add lan type bridge; ip link add port type veth"""
    done = run(*_UNSHARE, "--net", "sh", "-ec", probe, "sh", directory, check=False)
    if done.returncode:
        pytest.skip(f"this machine refuses namespaces, an overlay or a bridge: {done.stderr.strip()}")


def _own_cgroups() -> list[Path]:
    """Return this process's cgroups in the hierarchies that systemd needs. On cgroup v1, they have no controllers."""
    lines = Path("/proc/self/cgroup").read_text().splitlines()
    own = {name: path.lstrip("/") for _, name, path in (line.split(":", 2) for line in lines)}
    top = Path("/sys/fs/cgroup")
    if (top / "unified").is_dir():
        return [top / "unified" / own[""], top / "systemd" / own["name=systemd"]]
    if not (top / "cgroup.controllers").exists():
        pytest.skip("needs cgroup v2, alone or beside v1")
    return [top / own[""]]


def _children(pid: int, *options: str) -> list[int]:
    return [int(child) for child in run("pgrep", "-P", str(pid), *options, check=False).stdout.split()]


class Sandbox:
    """Mount, process and network namespaces with a bridge between `hosts`. Closing it ends all that runs in it."""

    def __init__(self, directory: Path, hosts: Sequence[str]) -> None:
        self.directory = directory
        self.addresses = {host: f"10.77.0.{number}" for number, host in enumerate(hosts, 1)}
        self.cgroups: list[Path] = []
        self.processes: list[subprocess.Popen[bytes]] = []
        # Process 1 reads a pipe, so that the namespaces also end if pytest is killed.
        self._holder = subprocess.Popen([*_UNSHARE, "--net", "cat"], stdin=subprocess.PIPE)
        (first,) = until("the namespaces exist", lambda: _children(self._holder.pid, "-x", "cat"))
        self.enter = ("nsenter", "--target", str(first), "--mount", "--net", "--pid")

    def prepare(self) -> None:
        """Create cgroups below this process's own, and give each host a network namespace on the bridge."""
        name = f"aegis-test-{uuid.uuid4().hex}"  # the same in all hierarchies, because systemd-nspawn mirrors it
        for parent in _own_cgroups():
            group = parent / name
            try:
                group.mkdir()
            except OSError as error:
                pytest.skip(f"this machine refuses a cgroup: {error}")
            self.cgroups.append(group)
        self.shell("mount -t tmpfs tmpfs /run; ip link add lan up type bridge")
        for host, address in self.addresses.items():
            self.shell(f"""ip netns add {host}; ip link add to-{host} master lan up type veth peer eth0 netns {host}
                ip -n {host} address add {address}/24 dev eth0; ip -n {host} link set eth0 up
                ip -n {host} link set lo up""")

    def shell(self, script: str, *arguments: Word) -> str:
        """Run a script in the sandbox, outside its containers."""
        return run(*self.enter, "sh", "-ec", script, "sh", *arguments).stdout

    def write_names(self, root: Path) -> None:
        """Let programs in `root` resolve the hosts' names, and no others."""
        hosts = "".join(f"{ip} {host}\n" for host, ip in {"localhost": "127.0.0.1", **self.addresses}.items())
        self.shell('cd "$1/etc"; rm -f hosts resolv.conf; printf %s "$2" >hosts; : >resolv.conf', root, hosts)

    def close(self) -> None:
        """End all processes, and remove the cgroups."""
        self._holder.communicate(timeout=HUNG_SECONDS)
        for process in self.processes:
            process.wait(HUNG_SECONDS)
        for group in self.cgroups:
            for directory, _, _ in os.walk(group, topdown=False):
                Path(directory).rmdir()


class Container:
    """One run of systemd-nspawn as a host of a sandbox. `program` is the name of its process 1."""

    def __init__(self, sandbox: Sandbox, host: str, root: Path, program: str, arguments: Sequence[Word]) -> None:
        self.host = host
        self.log = sandbox.directory / f"{host}.log"
        groups = [group / f"{host}-{len(sandbox.processes)}" for group in sandbox.cgroups]
        for group in groups:
            group.mkdir()
        join = "".join(f"echo 0 >'{group}/cgroup.procs'; " for group in groups)
        command: list[Word] = [*sandbox.enter, "sh", "-ec", f'{join}exec "$@"', "sh", "systemd-nspawn", "--quiet"]
        command += [f"--directory={root}", f"--machine={host}", f"--network-namespace-path=/run/netns/{host}"]
        command += ["--register=no", "--keep-unit", "--link-journal=no", "--resolv-conf=off", "--timezone=off"]
        # Like Docker, mount no /tmp unless asked to.
        settings = {
            "PATH": os.environ["PATH"],
            "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1",
            "SYSTEMD_NSPAWN_TMPFS_TMP": "0",
        }
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                [*command, *arguments], env=settings, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        sandbox.processes.append(self._process)
        self.pid = until(f"{program} runs on {host}", lambda: self._find(program))[0]

    def _find(self, program: str) -> list[int]:
        assert self._process.poll() is None, self.log.read_text()
        return [pid for nspawn in _children(self._process.pid) for pid in _children(nspawn, "-x", program)]

    def shell(
        self, script: str, settings: Mapping[str, str], *, user: str = "0:0", check: bool = True
    ) -> subprocess.CompletedProcess[str]:
        """Run a script in the container, with only `settings` as its environment."""
        uid, gid = user.split(":")
        enter = ("nsenter", "--all", "--target", str(self.pid), "--setuid", uid, "--setgid", gid)
        variables = [f"{name}={value}" for name, value in settings.items()]
        return run(*enter, "/usr/bin/env", "-i", *variables, "bash", "-eo", "pipefail", "-c", script, check=check)

    def stop(self, signal: int) -> int:
        """Send a signal to process 1, and return the container's exit status."""
        os.kill(self.pid, signal)
        return self._process.wait(HUNG_SECONDS)
