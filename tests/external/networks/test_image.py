"""The Dockerfile, built by Buildah, and run by systemd-nspawn with the settings of compose.yaml."""

import json
import shlex
import signal
from contextlib import closing
from pathlib import Path

import pytest
import yaml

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
)
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(BUILD_SECONDS + 300)  # the first test includes the installation

SERVICES = yaml.safe_load((ROOT / "deploy/docker/compose.yaml").read_text())["services"]
VOTERS = ("n1", "n2", "n3")
# Keeps Buildah's files in the directory $1. The place of its cache has no option, so a private mount covers it.
BUILDAH = """export TMPDIR="$1"; store=$1
    cache=/var/lib/containers; [ -d $cache ] || cache=/var/lib; mount -t tmpfs tmpfs $cache
    buildah() { command buildah --root "$store/images" --runroot "$store/run" --storage-driver overlay "$@"; }
"""


class Service:
    """A service of compose.yaml. As in Kubernetes, and unlike in Compose, aegis is process 1."""

    def __init__(self, sandbox, root, config, name):
        self._sandbox, self._root, self._name, self._user = sandbox, root, name, config["User"]
        self._service = service = SERVICES[name]
        self._settings = dict(setting.split("=", 1) for setting in config["Env"]) | service["environment"]
        ((source, target),) = [volume.split(":") for volume in service["volumes"]]
        volume = sandbox.directory / source
        sandbox.shell('cp -a "$1" "$2"', f"{root}{target}", volume)  # as Docker fills a new named volume
        self._arguments = [
            *("--console=pipe", "--chdir=/", f"--user={self._user.split(':')[0]}", f"--bind={volume}:{target}"),
            *(["--read-only"] if service["read_only"] else []),
            *(["--no-new-privileges=yes"] if "no-new-privileges:true" in service["security_opt"] else []),
            *(f"--drop-capability={capability.lower()}" for capability in service["cap_drop"]),
            *(f"--tmpfs={path}:mode=1777" for path in service.get("tmpfs", [])),
            *(f"--setenv={name}={value}" for name, value in self._settings.items()),
            *config["Entrypoint"],
            *service["command"],
        ]

    def start(self):
        self.container = Container(self._sandbox, self._name, self._root, "aegis", self._arguments)

    def attempt(self, script, *, check=False):
        return self.container.shell(script, self._settings, user=self._user, check=check)

    def shell(self, script):
        return self.attempt(script, check=True).stdout.strip()

    def wait_healthy(self):
        check = shlex.join(self._service["healthcheck"]["test"][1:])
        until(f"{self._name} is healthy", lambda: self.attempt(check).returncode == 0)


@pytest.fixture(scope="module")
def image(tmp_path_factory):
    """The directory of Buildah's store, and the configuration of the image in it."""
    require(tmp_path_factory.mktemp("probe"), "buildah")
    store = tmp_path_factory.mktemp("image")
    script = f"""{BUILDAH} cd "$2"
        {{
            base=$(buildah from scratch); buildah add "$base" "$3" /; buildah add "$base" "$4" /authorities.crt
            buildah config --env PATH={SYSTEM_PATH} --env PIP_CERT=/authorities.crt "$base"
            buildah commit --rm "$base" localhost/base
            buildah build --isolation chroot --pull-never --build-arg BASE=localhost/base --tag localhost/aegis \\
                --ignorefile deploy/docker/Dockerfile.dockerignore --file deploy/docker/Dockerfile .
        }} >&2
        buildah inspect --type image localhost/aegis"""
    return store, json.loads(build(script, store, ROOT, DEBIAN, HOST_AUTHORITIES))["OCIv1"]["config"]


@pytest.fixture
def services(image, tmp_path):
    """The services by name, with new volumes, and not started."""
    store, config = image
    with closing(Sandbox(tmp_path, list(SERVICES))) as sandbox:
        sandbox.prepare()
        mount = f'{BUILDAH} buildah mount "$(buildah from --pull-never localhost/aegis)"'
        root = Path(sandbox.shell(mount, store).strip())
        sandbox.write_names(root)
        sandbox.shell('cd "$1" && mkdir -p home/aegis', root)  # systemd-nspawn can't create it in a read-only root
        yield {name: Service(sandbox, root, config, name) for name in SERVICES}
    for log in sorted(tmp_path.glob("*.log")):
        print(log.read_text())  # shown if the test failed


@pytest.fixture
def cluster(services):
    """Three healthy containers, which hold the key "kept"."""
    voters = [services[name] for name in VOTERS]
    for service in voters:
        service.start()
    for service in voters:
        service.wait_healthy()
    voters[0].shell("aegis kv put kept before")
    return voters


def test_the_node_runs_unprivileged_on_a_read_only_root(cluster):
    lines = Path(f"/proc/{cluster[0].container.pid}/status").read_text().splitlines()
    status = {name: values for name, *values in map(str.split, lines)}
    assert status["Uid:"] == status["Gid:"] == ["10001"] * 4
    assert int(status["CapEff:"][0], 16) == 0
    assert status["NoNewPrivs:"] == ["1"]
    assert "Read-only file system" in cluster[0].attempt("touch /var/tmp/file").stderr


def test_a_backup_passes_through_pipes(cluster):
    cluster[0].shell("aegis backup - | aegis snapshot inspect -")
    cluster[0].shell("aegis backup - | aegis import - --dry-run")


def test_the_volumes_keep_the_data_when_all_containers_are_replaced(cluster):
    assert [service.container.stop(signal.SIGTERM) for service in cluster] == [0, 0, 0]
    for service in cluster:
        service.start()
    cluster[1].wait_healthy()
    assert cluster[1].shell("aegis kv get kept") == "before"


def test_process_1_stops_on_a_sigterm_that_arrives_during_its_imports(services):
    services["n1"].start()
    container = services["n1"].container
    # asyncio is among the first imports, and the node's handlers need it.
    until("asyncio is loaded", lambda: "_asyncio" in Path(f"/proc/{container.pid}/maps").read_text())
    assert container.stop(signal.SIGTERM) == 0
