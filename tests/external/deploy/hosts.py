"""Stand-ins for containers and machines: each has a loopback address, a host name and a root directory."""

import json
import os
import re
import signal
import ssl
import subprocess
import sys
from contextlib import closing, suppress
from http.client import HTTPException, HTTPSConnection
from itertools import count
from pathlib import Path

from tests.support.waiting import HUNG_SECONDS, until

_PATHS = re.compile(r"/(?:etc|var/lib)/aegis")


class Network:
    """The hosts of one test, and their name service."""

    def __init__(self, directory):
        self.directory, self.hosts = directory, []
        self.names_file = directory / "names.json"
        self._names, self._numbers = {}, count(1)

    def assign_address(self, name):
        """Give a host name a new address, as a restarted container gets one. Test runs don't share addresses."""
        self._names[name] = f"127.{1 + os.getpid() // 256 % 254}.{os.getpid() % 256}.{next(self._numbers)}"
        draft = self.names_file.with_suffix(".new")
        draft.write_text(json.dumps(self._names))
        draft.replace(self.names_file)
        return self._names[name]


class Host:
    """Runs commands with exactly `environment`, except that aegis's absolute paths are moved below `root`."""

    def __init__(self, network, name, command, environment):
        self.network, self.name, self.command, self.environment = network, name, command, environment
        self.root = network.directory / name
        self.log = network.directory / f"{name}.log"
        self.address = self.process = None
        for path in ("etc/aegis", "var/lib/aegis"):
            (self.root / path).mkdir(parents=True, exist_ok=True)
        network.hosts.append(self)

    def rooted(self, text):
        """Return `text` with the paths of this host."""
        return _PATHS.sub(rf"{self.root}\g<0>", text).replace("/opt/aegis", sys.prefix)

    def spawn(self, *command, **options):
        """Start a further process on this host."""
        environment = {name: self.rooted(value) for name, value in self.environment.items()} | {
            "PATH": f"{sys.prefix}/bin{os.pathsep}{os.defpath}",
            "PYTHONPATH": str(Path(__file__).with_name("network")),
            "TEST_HOSTS": str(self.network.names_file),
            "TEST_ADDRESS": self.address,
        }
        return subprocess.Popen([*map(self.rooted, command)], env=environment, cwd=self.root, text=True, **options)

    def run(self, *command):
        """Return the output of a command on this host; None if the command fails."""
        with self.log.open("a") as log, self.spawn(*command, stdout=subprocess.PIPE, stderr=log) as process:
            output, _ = process.communicate(timeout=HUNG_SECONDS)
        return None if process.returncode else output

    def start(self):
        """Start the main process at a new address."""
        self.address = self.network.assign_address(self.name)
        self._start_process()

    def _start_process(self):
        with self.log.open("a") as log:
            self.process = self.spawn(*self.command, stdout=log, stderr=log, start_new_session=True)

    def stop(self, number=signal.SIGTERM):
        """Send the main process a signal, and return its exit code."""
        self.process.send_signal(number)
        return self.process.wait(HUNG_SECONDS)

    def wait(self, what, look):
        """Wait until `look` returns a true value. Fails if the main process ends."""
        until(f"{what}: see {self.log}", lambda: self.process.poll() is not None or look())
        assert self.process.poll() is None, self.log.read_text()

    def answers_https(self, port, path, seconds=HUNG_SECONDS):
        """Return whether a request without a certificate succeeds. Like a kubelet, this doesn't verify the server."""
        context = ssl.create_default_context()
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        connection = HTTPSConnection(self.address, port, context=context, timeout=seconds)
        with suppress(OSError, HTTPException), closing(connection):
            connection.request("GET", path)
            with connection.getresponse() as response:
                return response.status == 200
        return False


class Service(Host):
    """A further main process on `host`, whose address, environment and files it shares."""

    def __init__(self, host, name, command):
        super().__init__(host.network, host.name, command, host.environment)
        self.log, self._host = host.log.with_name(f"{host.name}-{name}.log"), host

    def start(self):
        """Start the process at the host's current address."""
        self.address = self._host.address
        self._start_process()
