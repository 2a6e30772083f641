"""Kubernetes' real control plane on loopback, and mocks of its hosts, volumes and kubelets."""

import json
import os
import secrets
import shutil
import ssl
import subprocess
from contextlib import closing, suppress
from http.client import HTTPSConnection
from pathlib import Path

from tests.support.free_ports import addresses
from tests.support.waiting import HUNG_SECONDS, until

_PATH = f"{Path(__file__).parents[3] / 'build/networks/programs/bin'}{os.pathsep}{os.environ['PATH']}"
_PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl", "openssl")
_CONTROLLERS = "statefulset,disruption,persistentvolume-binder,pvc-protection,garbagecollector"
_VOLUMES = 8


def missing_programs():
    """Return the programs that the control plane needs and this machine lacks."""
    return [program for program in _PROGRAMS if shutil.which(program, path=_PATH) is None]


class ControlPlane:
    """etcd, the API server, the controllers and the scheduler, with their files and logs in `directory`."""

    def __init__(self, directory):
        self.directory, self._processes, self._token = directory, [], secrets.token_hex()
        self._address, self._etcd, self._etcd_peer = addresses(3)
        # Nothing else is inherited, so that no program can find the developer's own clusters or proxies.
        own = {"HOME": directory, "TMPDIR": directory, "KUBECONFIG": directory / "kubeconfig"}
        self._options = {"cwd": directory, "env": {"PATH": _PATH, **own}, "text": True}

    def start(self):
        """Start all programs, and wait until the API server is ready."""
        subprocess.run(["openssl", "genrsa", "-out", "accounts.key", "2048"], check=True, **self._options)
        (self.directory / "tokens.csv").write_text(f"{self._token},admin,1,system:masters\n")
        server = f"https://{self._address}"
        config = {
            "clusters": [{"name": "test", "cluster": {"server": server, "certificate-authority": "apiserver.crt"}}],
            "users": [{"name": "test", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        (self.directory / "kubeconfig").write_text(json.dumps(config))
        etcd, peer = f"http://{self._etcd}", f"http://{self._etcd_peer}"
        self.spawn(
            *("etcd", "--unsafe-no-fsync", f"--listen-client-urls={etcd}", f"--advertise-client-urls={etcd}"),
            *(f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"),
            f"--initial-cluster=default={peer}",
        )
        self.spawn(
            *("kube-apiserver", f"--etcd-servers={etcd}", "--cert-dir=.", "--token-auth-file=tokens.csv"),
            *("--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", f"--secure-port={server.split(':')[2]}"),
            *("--endpoint-reconciler-type=none", "--service-cluster-ip-range=127.1.0.0/24"),
            *("--service-account-key-file=accounts.key", "--service-account-signing-key-file=accounts.key"),
            f"--service-account-issuer={server}",
            "--disable-admission-plugins=ServiceAccount,TaintNodesByCondition",  # their controllers don't run
        )
        until(f"readyz: see {self.directory}", lambda: self.run("kubectl", "get", "--raw", "/readyz").stdout == "ok")
        common = ("--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0")
        self.spawn(
            *("kube-controller-manager", *common, f"--controllers={_CONTROLLERS}"),
            *("--pvclaimbinder-sync-period=1s", "--flex-volume-plugin-dir=plugins"),
        )
        self.spawn("kube-scheduler", *common)

    def stop(self):
        """Kill all programs."""
        for process in self._processes:
            process.kill()
            process.wait()

    def spawn(self, *command):
        """Start a program, and return its process and the file of its output."""
        log = self.directory / f"{len(self._processes)}-{command[0]}.log"
        with log.open("w") as output:
            self._processes.append(subprocess.Popen(command, stdout=output, stderr=output, **self._options))
        return self._processes[-1], log

    def run(self, *command, stdin=""):
        """Run a program to its end."""
        return subprocess.run(command, input=stdin, capture_output=True, timeout=HUNG_SECONDS, **self._options)

    def request(self, method, path, body=None):
        """Return the API server's answer. Raises LookupError if the object is gone or has been replaced."""
        context = ssl.create_default_context(cafile=self.directory / "apiserver.crt")
        kind = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": kind}
        with closing(HTTPSConnection(self._address, context=context, timeout=HUNG_SECONDS)) as connection:
            connection.request(method, path, body and json.dumps(body), headers)
            with connection.getresponse() as response:
                answer = json.load(response)
        if response.status in (404, 409):
            raise LookupError(answer)
        assert response.status < 300, answer
        return answer


class Site:
    """A namespace with mock hosts and volumes. Its mock kubelets work while a test waits in `until`."""

    def __init__(self, plane):
        self.plane, self.namespace = plane, f"test-{secrets.token_hex(4)}"
        self.members = {"aegis-0", "aegis-1", "aegis-2"}  # the voters, as aegis would count them
        self.down = set()  # the pods whose node doesn't run, also after a replacement
        self.fresh = set()  # the pods that never become ready for longer than minReadySeconds
        self.stopped = []  # the pods that were terminated, in order
        self.has_lost_majority = False
        self._had_majority = False
        self._pods = f"/api/v1/namespaces/{self.namespace}/pods"
        plane.request("POST", "/api/v1/namespaces", {"metadata": {"name": self.namespace}})
        volume = {"capacity": {"storage": "20Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/unused"}}
        for _ in range(_VOLUMES):
            plane.request("POST", "/api/v1/persistentvolumes", {"metadata": {"generateName": "v"}, "spec": volume})

    def close(self):
        """Remove the pods and hosts, which would affect the next test."""
        self.plane.request("DELETE", f"/apis/apps/v1/namespaces/{self.namespace}/statefulsets")
        self.plane.request("DELETE", f"{self._pods}?gracePeriodSeconds=0")
        self.plane.request("DELETE", "/api/v1/nodes")

    def add_host(self, name, taint=None):
        """Add a host with room for all pods."""
        room = {"cpu": "16", "memory": "64Gi", "pods": "100"}
        host = {
            "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
            "spec": {"taints": [{"key": taint, "effect": "NoSchedule"}] if taint else []},
            "status": {"capacity": room, "allocatable": room},
        }
        self.plane.request("POST", "/api/v1/nodes", host)

    def try_kubectl(self, *arguments, stdin=""):
        """Run kubectl, and return its error message; "" if it succeeds."""
        done = self.plane.run("kubectl", f"--namespace={self.namespace}", *arguments, stdin=stdin)
        return done.stderr if done.returncode else ""

    def kubectl(self, *arguments, stdin=""):
        """Run kubectl, which must succeed."""
        error = self.try_kubectl(*arguments, stdin=stdin)
        assert not error, error

    def spawn(self, *command):
        """Start a program that takes kubectl's options, and return its process and the file of its output."""
        return self.plane.spawn(*command, f"--namespace={self.namespace}")

    def get(self, group, kind):
        """Return the object of a kind that is named aegis."""
        return self.plane.request("GET", f"/apis/{group}/v1/namespaces/{self.namespace}/{kind}/aegis")

    def pods(self):
        """Return the pods by name."""
        return {pod["metadata"]["name"]: pod for pod in self.plane.request("GET", self._pods)["items"]}

    def hosts(self):
        """Return the host of each pod that has one."""
        return {name: pod["spec"]["nodeName"] for name, pod in self.pods().items() if "nodeName" in pod["spec"]}

    def volumes(self):
        """Return the volume of each claim."""
        claims = self.plane.request("GET", f"/api/v1/namespaces/{self.namespace}/persistentvolumeclaims")["items"]
        return {claim["metadata"]["name"]: claim["spec"].get("volumeName") for claim in claims}

    def until(self, what, look):
        """Let the kubelets work until `look` returns a true value, and once more, so that they have seen that state."""
        until(f"{what}: see {self.plane.directory}", lambda: self._run_kubelets() or look())
        self._run_kubelets()

    def _run_kubelets(self):
        """Finish terminations, and report each pod's readiness, which like /readyz needs a member with a majority."""
        bound = {name: pod for name, pod in self.pods().items() if "nodeName" in pod["spec"]}
        ending = {name for name, pod in bound.items() if "deletionTimestamp" in pod["metadata"]}
        running = (bound.keys() - ending - self.down) & self.members
        has_majority = 2 * len(running) > len(self.members)
        self.has_lost_majority |= self._had_majority and not has_majority
        self._had_majority = has_majority
        for name, pod in bound.items():
            with suppress(LookupError):
                if name in ending:
                    self.stopped.append(name)
                    options = {"gracePeriodSeconds": 0, "preconditions": {"uid": pod["metadata"]["uid"]}}
                    self.plane.request("DELETE", f"{self._pods}/{name}", options)
                else:
                    self._report(name, pod, is_ready=has_majority and name in running)

    def _report(self, name, pod, *, is_ready):
        """Set a pod's status. Its time is in another century, so that minReadySeconds doesn't depend on the clock."""
        year = 2200 if name in self.fresh else 1990
        wanted = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": f"{year}-01-01T00:00:00Z"}
        if not any(wanted.items() <= each.items() for each in pod["status"].get("conditions", ())):
            status = {"phase": "Running", "conditions": [wanted]}
            self.plane.request("PATCH", f"{self._pods}/{name}/status", {"status": status})
