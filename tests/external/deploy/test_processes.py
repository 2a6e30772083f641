"""The commands, environments and probes of the files in deploy/, run as local processes."""

import configparser
import json
import re
import shlex
import shutil
import signal
import subprocess
import textwrap
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest
import yaml

from aegis_replication import sync
from aegis_replication.transport.certificates import Authority
from tests.external.deploy.hosts import Host, Network, Service
from tests.support.waiting import HUNG_SECONDS, until

DEPLOY = Path(__file__).parents[3] / "deploy"
DOCKERFILE = (DEPLOY / "docker/Dockerfile").read_text()
ENTRYPOINT = json.loads(re.search(r"^ENTRYPOINT (.+)", DOCKERFILE, re.MULTILINE)[1])
IMAGE_ENVIRONMENT = dict(re.findall(r"^ENV (AEGIS_\w+)=(.+)", DOCKERFILE, re.MULTILINE))
SERVICES = yaml.safe_load((DEPLOY / "docker/compose.yaml").read_text())["services"]
OBJECTS = {each["kind"]: each for each in yaml.safe_load_all((DEPLOY / "kubernetes/aegis.yaml").read_text())}
STATEFUL_SET = OBJECTS["StatefulSet"]["spec"]
[CONTAINER] = STATEFUL_SET["template"]["spec"]["containers"]

# Increments a key until its input ends. A failed, lost or repeated write ends it with an error.
WRITER = """
import select, sys
from aegis_replication import Tls, sync
with sync.connect(sys.argv[1], tls=Tls(sys.argv[2]) if sys.argv[2] else None, timeout=60) as db:
    count = db.increment("count")
    print("writing", flush=True)
    while not select.select([sys.stdin], [], [], 0.05)[0]:
        count += 1
        assert db.increment("count") == count
    assert int(db.get("count").value) == count > 1
"""


@pytest.fixture
def network(tmp_path):
    network = Network(tmp_path)
    yield network
    for host in network.hosts:
        if host.process is not None:
            host.stop(signal.SIGKILL)


@pytest.fixture
def authority(tmp_path):
    return Authority.create(tmp_path / "certs")


@contextmanager
def writing(host, endpoints, certificate=""):
    """Write to the cluster from `host` throughout the block."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with host.spawn("python3", "-c", WRITER, endpoints, certificate, **pipes) as writer:
        assert writer.stdout.readline() == "writing\n"
        yield
        writer.stdin.close()
        assert writer.wait(HUNG_SECONDS) == 0


def start(hosts, wait_ready):
    for host in hosts:
        host.start()
    for host in hosts:
        wait_ready(host)


def restart_in_turn(hosts, wait_ready):
    for host in reversed(hosts):
        assert host.stop() == 0
        start([host], wait_ready)


def wait_voters(host, count, *options):
    """Wait until `aegis status` on `host` reports a healthy cluster of `count` voters."""

    def look():
        status = json.loads(host.run("aegis", "status", "-o", "json", *options) or "{}")
        return [node["membership"] for node in status.get("nodes", ())] == ["voter"] * count

    host.wait(f"{count} voters", look)


def install(files, directory, mode):
    directory.mkdir(exist_ok=True)
    for file in files:
        Path(shutil.copy(file, directory)).chmod(mode)


def client_files(authority):
    cert = Path(authority.issue("client", "backup").cert)
    return [cert, cert.with_suffix(".key"), cert.with_name("ca.crt")]


def check_rotation(job, directory):
    """Run a backup job in an empty `directory`, and again in a full one, whose oldest backup it must delete."""

    def run_job():
        job.start()
        assert job.process.wait(HUNG_SECONDS) == 0, job.log.read_text()
        return sorted(directory.glob("*.backup"))

    directory.mkdir()
    [first] = run_job()
    for number in range(2, 8):
        shutil.copy(first, directory / first.name.replace("-000001-", f"-{number:06}-"))
    kept = run_job()

    assert (len(kept), first.exists()) == (7, False)
    assert job.run("aegis", "snapshot", "inspect", str(kept[-1].relative_to(job.root)))


# --- Kubernetes ---


def environment_of(container, fields, rejoin=None):
    """Return the variables of a container, with their references resolved."""
    environment = {}
    for variable in container["env"]:
        if "value" in variable:
            environment[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda at: environment[at[1]], variable["value"])
        elif field := variable["valueFrom"].get("fieldRef"):
            environment[variable["name"]] = fields[field["fieldPath"]]
        elif rejoin:
            environment[variable["name"]] = rejoin
    return environment


def make_pod(network, ordinal, secret, rejoin=None):
    """Return a pod as the kubelet sets it up. `rejoin` is the value in the optional config map."""
    name = f"{OBJECTS['StatefulSet']['metadata']['name']}-{ordinal}"
    fields = {"metadata.name": name, "metadata.namespace": "shop", "spec.nodeName": f"worker-{ordinal}"}
    environment = environment_of(CONTAINER, fields, rejoin)
    host_name = f"{name}.{STATEFUL_SET['serviceName']}.shop.svc"
    pod = Host(network, host_name, CONTAINER["command"], IMAGE_ENVIRONMENT | environment)
    mounts = {mount["name"]: Path(pod.rooted(mount["mountPath"])) for mount in CONTAINER["volumeMounts"]}
    [volume] = STATEFUL_SET["template"]["spec"]["volumes"]
    (mounts["data"] / "lost+found").mkdir()
    install(secret, mounts[volume["name"]], volume["secret"]["defaultMode"])
    return pod


def wait_for_probes(pod):
    ports = {port["name"]: port["containerPort"] for port in CONTAINER["ports"]}
    for kind in ("startupProbe", "livenessProbe", "readinessProbe"):
        probe = CONTAINER[kind]["httpGet"]
        assert probe["scheme"] == "HTTPS"
        seconds = CONTAINER[kind].get("timeoutSeconds", 1)  # after which a kubelet probes again
        pod.wait(kind, partial(pod.answers_https, ports[probe["port"]], probe["path"], seconds))


def test_stateful_set_restarts_scales_and_replaces_a_lost_volume(network, authority, tmp_path):
    for ordinal in range(4):
        authority.issue("node", f"aegis-{ordinal}")
    secret = [tmp_path / "certs/ca.crt", *tmp_path.glob("certs/aegis-*")]
    pods = [make_pod(network, ordinal, secret) for ordinal in range(STATEFUL_SET["replicas"])]
    start(pods, wait_for_probes)
    client, extra = pods[0], make_pod(network, 3, secret)

    with writing(client, client.environment["AEGIS_ENDPOINTS"], client.environment["AEGIS_TLS_CERT"]):
        restart_in_turn(pods, wait_for_probes)
        start([extra], wait_for_probes)
        wait_voters(client, 4)

        assert client.run("aegis", "node", "remove", "aegis-1") is not None, client.log.read_text()
        pods[1].stop()
        shutil.rmtree(pods[1].root)
        start([make_pod(network, 1, secret, rejoin="aegis-1")], wait_for_probes)
        wait_voters(client, 4)

        assert client.run("aegis", "node", "decommission", "aegis-3") is not None, client.log.read_text()
        extra.wait("not ready, which the scale guard requires", lambda: not extra.answers_https(7482, "/readyz"))
        assert extra.stop() == 0
        wait_voters(client, 3)


def test_cron_job_keeps_the_newest_backups(network, authority, tmp_path):
    claim, cron_job = yaml.safe_load_all((DEPLOY / "kubernetes/backup.yaml").read_text())
    spec = cron_job["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    [container], (backups, tls) = spec["containers"], spec["volumes"]
    for ordinal in range(3):
        authority.issue("node", f"aegis-{ordinal}")
    secret = [tmp_path / "certs/ca.crt", *tmp_path.glob("certs/aegis-*")]
    start([make_pod(network, ordinal, secret) for ordinal in range(3)], wait_for_probes)
    environment = IMAGE_ENVIRONMENT | environment_of(container, {"metadata.namespace": "shop"})
    job = Host(network, "job", ENTRYPOINT + container["args"], environment)
    mounts = {mount["name"]: Path(job.rooted(mount["mountPath"])) for mount in container["volumeMounts"]}
    install(client_files(authority), mounts[tls["name"]], tls["secret"]["defaultMode"])

    assert backups["persistentVolumeClaim"]["claimName"] == claim["metadata"]["name"]
    check_rotation(job, mounts[backups["name"]])


@pytest.mark.parametrize("file", ["aegis.yaml", "backup.yaml", "restore/pod.yaml"])
def test_read_only_pod_has_a_temporary_directory(file):
    *_, workload = yaml.safe_load_all((DEPLOY / "kubernetes" / file).read_text())
    spec = workload["spec"]
    for template in ("jobTemplate", "template"):
        spec = spec[template]["spec"] if template in spec else spec
    [container] = spec["containers"]

    writable = [mount["mountPath"] for mount in container["volumeMounts"] if not mount.get("readOnly")]
    assert {each["name"]: each.get("value") for each in container["env"]}.get("TMPDIR", "/tmp") in writable


def test_documented_restore_starts_a_cluster_with_the_saved_keys(network, authority, tmp_path):
    steps = (DEPLOY.parent / "docs/how-to/deploy.md").read_text().partition("\n### Restore\n")[2]
    restore, rejoin = re.search(r"aegis restore - .+", steps)[0], re.search(r"pods='(.+)'", steps)[1]
    for ordinal in range(3):
        authority.issue("node", f"aegis-{ordinal}")
    secret = [tmp_path / "certs/ca.crt", *tmp_path.glob("certs/aegis-*")]
    pods = [make_pod(network, ordinal, secret, rejoin) for ordinal in range(3)]
    _, helper_pod = yaml.safe_load_all((DEPLOY / "kubernetes/restore/pod.yaml").read_text())
    [container] = helper_pod["spec"]["containers"]
    helper = Host(network, "aegis-restore", ["sh", "-c", restore], IMAGE_ENVIRONMENT | environment_of(container, {}))
    with sync.open(tmp_path / "old") as db:
        db.put("order/17", "teapot")
        db.backup(helper.root / "orders.backup")

    helper.start()
    assert helper.process.wait(HUNG_SECONDS) == 0, helper.log.read_text()
    (helper.root / "var/lib/aegis/data").rename(pods[0].root / "var/lib/aegis/data")
    start(pods[::-1], wait_for_probes)

    wait_voters(pods[2], 3)
    assert "teapot" in pods[2].run("aegis", "kv", "get", "order/17")


# --- Compose ---


def wait_healthy(container):
    _, *command = SERVICES[container.name]["healthcheck"]["test"]
    container.wait("healthy", lambda: container.run(*command) is not None)


def test_read_only_service_has_a_temporary_directory():
    assert all("/tmp" in service["tmpfs"] for service in SERVICES.values())


def test_compose_services_restart_and_grow(network):
    *initial, extra = (
        Host(network, name, ENTRYPOINT + service["command"], IMAGE_ENVIRONMENT | service["environment"])
        for name, service in SERVICES.items()
    )
    start(initial, wait_healthy)

    with writing(initial[0], initial[0].environment["AEGIS_ENDPOINTS"]):
        restart_in_turn(initial, wait_healthy)
        start([extra], wait_healthy)
        wait_voters(initial[0], 4)


# --- systemd ---


def make_machine(network, number, authority):
    unit = configparser.ConfigParser(interpolation=None)
    unit.read(DEPLOY / "systemd/aegis.service")
    machine = Host(network, f"db{number}", shlex.split(unit["Service"]["ExecStart"]), {})
    own_lines = re.compile(r"^(node_id|peer_advertise|tls_cert) = .*", re.MULTILINE)
    config = (DEPLOY / "systemd/aegis.toml").read_text()
    config = own_lines.sub(lambda line: re.sub(r"(?<=[nb])1", str(number), line[0]), config)
    (machine.root / "etc/aegis/aegis.toml").write_text(machine.rooted(config))
    cert = Path(authority.issue("node", f"n{number}").cert)
    install([cert, cert.with_suffix(".key"), cert.with_name("ca.crt")], machine.root / "etc/aegis", 0o640)
    return machine


def make_backup_job(network, authority):
    """Return a machine that runs the backup service, and the directory of its backups."""
    unit = configparser.ConfigParser(interpolation=None)
    unit.read(DEPLOY / "systemd/aegis-backup.service")
    service = unit["Service"]
    environment = dict(each.split("=") for each in service["Environment"].split())
    job = Host(network, "job", shlex.split(service["ExecStart"]), environment)
    install(client_files(authority), job.root / "etc/aegis", 0o640)
    return job, job.root / "var/lib" / service["StateDirectory"]


def wait_ready(machine, port=7482):
    machine.wait("ready", lambda: machine.answers_https(port, "/readyz"))


def test_systemd_unit_survives_a_reload_and_restarts(network, authority):
    machines = [make_machine(network, number, authority) for number in (1, 2, 3)]
    start(machines, wait_ready)

    with writing(machines[0], "db1:7480,db2:7480,db3:7480", "/etc/aegis/n1.crt"):
        machines[0].process.send_signal(signal.SIGHUP)
        restart_in_turn(machines[1:], wait_ready)
        wait_voters(machines[0], 3, "--endpoints", "db1:7480", "--tls-cert", "/etc/aegis/n1.crt")


def test_systemd_backup_service_keeps_the_newest_backups(network, authority):
    start([make_machine(network, number, authority) for number in (1, 2, 3)], wait_ready)

    check_rotation(*make_backup_job(network, authority))


# --- systemd, with several nodes on each host ---

SHARDING_GUIDE = (DEPLOY.parent / "docs/how-to/sharding.md").read_text()
RECIPE = re.search(r"\n## Use all cores of a host\n(.+?)\n## ", SHARDING_GUIDE, re.DOTALL)[1]
HTTP_PORTS = {unit: int(port) for unit, port in re.findall(r"\| `(aegis.*?)` .+, (\d+) \|", RECIPE)}

# Writes the rows of its argument, and reads them back.
STORE = """
import json, os, sys
from aegis_replication import Tls, sync
with sync.connect(os.environ["AEGIS_ENDPOINTS"], tls=Tls(os.environ["AEGIS_TLS_CERT"]), timeout=60) as db:
    for key, value in json.loads(sys.argv[1]).items():
        db.put(key, value)
        assert db.get(key).value.decode() == value
"""


def make_instance(machine, instance):
    """Return an instance of the template on `machine`, with systemd's specifiers resolved."""
    text = (DEPLOY / "systemd/aegis@.service").read_text().replace("\\\n", " ")
    specifiers = {"%i": instance, "%l": machine.name, "%H": machine.name}
    command = re.sub(r"%.", lambda at: specifiers[at[0]], re.search(r"^ExecStart=(.+)", text, re.MULTILINE)[1])
    return Service(machine, instance, shlex.split(command))


def start_recipe(network, authority):
    """Follow the guide's steps up to the last start, and return the processes of each host, the founder first."""
    sharding = textwrap.dedent(re.search(r"```toml\n(.+?)```", RECIPE, re.DOTALL)[1])
    machines = [make_machine(network, number, authority) for number in (1, 2, 3)]
    certificates = [Path(authority.issue("node", name).cert) for name in re.search("cert node (.+)", RECIPE)[1].split()]
    for machine in machines:
        machine.environment["TEST_HOST_NAME"] = machine.name
        with (machine.root / "etc/aegis/aegis.toml").open("a") as config:
            config.write(sharding)
        files = [DEPLOY / "systemd/join.toml", *certificates[0].parent.glob(f"{machine.name}-*")]
        install(files, machine.root / "etc/aegis", 0o640)
    start(machines, wait_ready)
    hosts = {machine.name: [machine] for machine in machines}
    for instance in re.findall(r"enable --now aegis@(\d+)", RECIPE):
        for machine in machines:
            node = make_instance(machine, instance)
            start([node], partial(wait_ready, port=HTTP_PORTS[f"aegis@{instance}"]))
            hosts[machine.name].append(node)
    return hosts


def wait_placed(client, hosts):
    """Wait until nothing moves, and every shard has three replicas that are on exactly `hosts`. Return the map."""

    def is_placed(shown):
        host_of = {row["node"]: row["host"] for row in shown["nodes"]}
        is_spread = all({host_of[node] for node in row["voters"]} == hosts for row in shown["shards"])
        return is_spread and not (shown["moving"] or shown["planned"] or shown["under_replicated"])

    def look(moves):
        shown = json.loads(client.run("aegis", "shard", "map", "-o", "json") or "{}")
        return shown and (is_placed(shown) or shown["moves"] > moves) and shown

    # All moves together may take long on a busy machine, so each one renews the deadline.
    what = f"the shards are on {sorted(hosts)}: see {client.log}"
    shown = until(what, partial(look, -1))
    while not is_placed(shown):
        shown = until(what, partial(look, shown["moves"]))
    return shown


def status_of(client):
    """Return the exit code and the messages of `aegis status`."""
    with client.spawn("aegis", "status", stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        output, _ = process.communicate(timeout=HUNG_SECONDS)
    return process.returncode, output


def wait_healthy_on_three_hosts(client):
    """Follow the guide's last step, after which any host may fail, and return the map."""
    wait_placed(client, {"db1", "db2", "db3"})
    until("the cluster is healthy", lambda: status_of(client)[0] == 0)
    for command in re.findall(r"`(aegis node (?:promote|demote) .+?)`", status_of(client)[1]):
        assert client.run(*command.split()) is not None, client.log.read_text()
    shown = wait_placed(client, {"db1", "db2", "db3"})
    assert shown["notes"] == []
    return shown


def restart_host(nodes):
    """Stop the nodes of a host at the same time, as one `systemctl stop` does, and start them again."""
    for node in nodes:
        node.process.terminate()
    assert [node.process.wait(HUNG_SECONDS) for node in nodes] == [0] * len(nodes)
    for node in nodes:
        node.start()


def replace_host(nodes, client):
    """Kill and decommission the nodes of the third host, and let them join again with empty directories."""
    for node in nodes:
        node.stop(signal.SIGKILL)
    for name in "n3", *re.findall(r"db3-\d+", RECIPE):
        assert client.run("aegis", "node", "decommission", name) is not None, client.log.read_text()
    shutil.rmtree(nodes[0].root / "var/lib")
    config, join = nodes[0].root / "etc/aegis/aegis.toml", 'join = ["db1:7480", "db2:7480"]'
    config.write_text(re.sub(r"(?ms)^peers = .+?^]", join, config.read_text()))
    for node, http_port in zip(nodes, HTTP_PORTS.values(), strict=True):
        start([node], partial(wait_ready, port=http_port))


def store(client, rows):
    """Write `rows` to the cluster, and check that they can be read."""
    assert client.run("python3", "-c", STORE, json.dumps(rows)) is not None, client.log.read_text()


def test_template_differs_from_the_unit_only_in_its_node():
    unit, template = configparser.ConfigParser(interpolation=None), configparser.ConfigParser(interpolation=None)
    unit.read(DEPLOY / "systemd/aegis.service")
    template.read(DEPLOY / "systemd/aegis@.service")

    differences = {key for name in unit for key, _ in unit[name].items() ^ template[name].items()}

    assert differences == {"description", "statedirectory", "execstart"}
    assert f"--data /var/lib/{template['Service']['StateDirectory']} " in template["Service"]["ExecStart"]


@pytest.mark.timeout(600)
def test_nine_nodes_on_three_hosts_survive_the_loss_restart_and_replacement_of_a_host(network, authority, tmp_path):
    hosts = start_recipe(network, authority)
    job, backups = make_backup_job(network, authority)
    job.address = network.assign_address(job.name)
    backups.mkdir()
    before, after = ({f"{prefix}/{number}": f"value {number}" for number in range(500)} for prefix in ("old", "new"))
    store(job, before)
    placed = wait_healthy_on_three_hosts(job)
    assert [bool(row["replicas"]) for row in placed["nodes"]] == [True] * 9

    for node in hosts["db1"]:
        node.stop(signal.SIGKILL)
    store(job, after)
    # The default of five minutes is too long for a test.
    assert job.run("aegis", "shard", "policy", "--replace-after", "10s") is not None
    repaired = wait_placed(job, {"db2", "db3"})
    assert job.run("aegis", "shard", "policy", "--replace-after", "5m") is not None
    assert job.run(*job.command) is not None, job.log.read_text()

    keys_before = {row["id"]: row["keys"] for row in placed["shards"]}
    assert len(keys_before) == 2 * 9
    assert all(row["keys"] > keys_before[row["id"]] for row in repaired["shards"])  # every shard took writes
    code, messages = status_of(job)
    assert code == 7
    assert re.search(r"^aegis: .+", RECIPE, re.MULTILINE)[0] in messages
    [backup] = backups.glob("*.backup")
    sync.restore(backup, tmp_path / "restored", cluster="restored", node_id="r1")
    with sync.open(tmp_path / "restored", cluster="restored", node_id="r1") as db:
        assert {item.key.decode(): item.value.decode() for item in db.scan()} == before | after

    for node in hosts["db1"]:
        node.start()
    wait_healthy_on_three_hosts(job)

    with writing(job, job.environment["AEGIS_ENDPOINTS"], job.environment["AEGIS_TLS_CERT"]):
        restart_host(hosts["db2"])
        wait_healthy_on_three_hosts(job)
        replace_host(hosts["db3"], job)
        wait_healthy_on_three_hosts(job)
