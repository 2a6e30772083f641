"""The files of deploy/kubernetes under Kubernetes' own controllers and scheduler, with mock pods."""

import re
import shlex
from collections import Counter
from pathlib import Path

import pytest
import yaml

from tests.external.networks.kubernetes import ControlPlane, Site, missing_programs
from tests.support.waiting import until

ROOT = Path(__file__).parents[3]
FILES = ROOT / "deploy/kubernetes"
MANIFEST = FILES / "aegis.yaml"
GUIDE = (ROOT / "docs/how-to/deploy.md").read_text()
RESTART = ("rollout", "restart", "statefulset", "aegis")
SCALE = ("scale", "statefulset", "aegis", "--replicas")


@pytest.fixture(scope="module")
def plane(own_network, tmp_path_factory):
    if missing := missing_programs():
        pytest.skip(f"needs {', '.join(missing)}")
    plane = ControlPlane(tmp_path_factory.mktemp("kubernetes"))
    try:
        plane.start()
        yield plane
    finally:
        plane.stop()


@pytest.fixture
def site(plane):
    """Two workers and a tainted control plane."""
    site = Site(plane)
    site.add_host("control", taint="node-role.kubernetes.io/control-plane")
    site.add_host("worker-1")
    site.add_host("worker-2")
    yield site
    site.close()


@pytest.fixture
def cluster(site):
    """Three ready pods on three workers."""
    site.add_host("worker-3")
    site.kubectl("apply", "-f", MANIFEST)
    wait_available(site, 3)
    return site


@pytest.fixture
def five(cluster):
    """Five members of which aegis-0 is down, and the scale guard."""
    cluster.kubectl("apply", "-f", FILES / "scale-guard.yaml")
    cluster.add_host("worker-4")
    cluster.add_host("worker-5")
    grow_to_five(cluster)
    take_down(cluster, "aegis-0")
    cluster.until("the guard is active", lambda: cluster.try_kubectl(*SCALE, "1", "--dry-run=server"))
    return cluster


def wait_available(site, count):
    """Wait until the controllers have acted on the newest StatefulSet, and count `count` available pods."""

    def look():
        stateful_set, budget = site.get("apps", "statefulsets"), site.get("policy", "poddisruptionbudgets")
        status = stateful_set["status"]
        is_current = status.get("observedGeneration") == stateful_set["metadata"]["generation"]
        return is_current and status["availableReplicas"] == budget["status"]["currentHealthy"] == count

    site.until(f"{count} available pods", look)


def take_down(site, pod):
    site.down.add(pod)
    wait_available(site, len(site.members) - 1)


def grow_to_five(site):
    site.kubectl(*SCALE, "5")
    site.until("five scheduled pods", lambda: len(site.hosts()) == 5)
    site.members |= {"aegis-3", "aegis-4"}
    wait_available(site, 5 - len(site.down))


def is_unschedulable(site, pod):
    conditions = site.pods().get(pod, {}).get("status", {}).get("conditions", ())
    return any("topology spread" in each.get("message", "") for each in conditions)


def start_roll(site):
    return site.spawn("bash", FILES / "roll.sh")


def wait_output(site, log, text):
    site.until(f"{text!r} in {log.name}", lambda: text in log.read_text())


def finish(site, process, log):
    site.until(f"the end of {log.name}", lambda: process.poll() is not None)
    assert process.returncode == 0, log.read_text()


# --- Scheduling ---


def test_two_voters_never_share_one_of_two_hosts(site):
    site.kubectl("delete", "node", "control")

    site.kubectl("apply", "-f", MANIFEST)

    site.until(
        "a verdict", lambda: sum(pod in site.hosts() or is_unschedulable(site, pod) for pod in site.members) == 3
    )
    assert sorted(site.hosts().values()) == ["worker-1", "worker-2"]


def test_five_pods_fit_on_three_workers_while_a_node_is_down(cluster):
    take_down(cluster, "aegis-0")

    grow_to_five(cluster)

    assert sorted(Counter(cluster.hosts().values()).values()) == [1, 2, 2]
    assert not cluster.has_lost_majority


def test_majority_returns_after_a_restart_of_all_pods_without_the_first(cluster):
    take_down(cluster, "aegis-0")

    cluster.kubectl("delete", "pods", "--all", "--wait=false")

    cluster.until("three new pods", lambda: len(cluster.stopped) == len(cluster.hosts()) == 3)
    wait_available(cluster, 2)


# --- Restarts and upgrades ---


@pytest.mark.parametrize("change", [RESTART, ("set", "image", "statefulset/aegis", "aegis=aegis:new")], ids=" ".join)
def test_change_of_the_stateful_set_stops_no_second_node(cluster, change):
    take_down(cluster, "aegis-0")

    cluster.kubectl(*change)

    wait_available(cluster, 2)
    assert cluster.stopped == []


def test_roll_replaces_each_pod_once(cluster):
    cluster.kubectl(*RESTART)

    finish(cluster, *start_roll(cluster))
    finish(cluster, *start_roll(cluster))

    assert cluster.stopped == ["aegis-2", "aegis-1", "aegis-0"]
    assert not cluster.has_lost_majority


def test_roll_replaces_a_pod_that_is_down_first_and_waits_for_it(cluster):
    take_down(cluster, "aegis-0")
    cluster.kubectl(*RESTART)

    roll, log = start_roll(cluster)
    wait_output(cluster, log, "evicted aegis-0\nwaiting: 2 of 3")
    assert cluster.stopped == ["aegis-0"]
    cluster.down.clear()
    finish(cluster, roll, log)

    assert cluster.stopped == ["aegis-0", "aegis-2", "aegis-1"]
    assert not cluster.has_lost_majority


def test_roll_waits_for_a_pod_that_has_only_just_become_ready(cluster):
    cluster.fresh.add("aegis-0")
    cluster.until("a fresh pod", lambda: cluster.get("apps", "statefulsets")["status"]["availableReplicas"] == 2)
    cluster.kubectl(*RESTART)

    roll, log = start_roll(cluster)
    wait_output(cluster, log, "waiting: 2 of 3")
    roll.kill()

    assert cluster.stopped == []


def test_roll_waits_for_a_pod_that_is_terminating_but_still_ready(cluster):
    cluster.kubectl(*RESTART)
    cluster.kubectl("delete", "pod", "aegis-0", "--wait=false")
    until("the budget", lambda: cluster.get("policy", "poddisruptionbudgets")["status"]["currentHealthy"] == 2)

    roll, log = start_roll(cluster)
    until("a refusal, while the kubelets rest", lambda: "disruption budget" in log.read_text())
    finish(cluster, roll, log)

    assert cluster.stopped == ["aegis-0", "aegis-2", "aegis-1"]
    assert not cluster.has_lost_majority


def test_roll_fails_without_the_stateful_set(site):
    roll, log = start_roll(site)

    site.until("the end of the script", lambda: roll.poll() is not None)

    assert (roll.returncode, "not found" in log.read_text()) == (1, True)


@pytest.mark.parametrize("how", ["--server-side=false", "--server-side=true"])
def test_manifest_applies_to_a_stateful_set_with_rolling_updates(site, how):
    *others, stateful_set = yaml.safe_load_all(MANIFEST.read_text())
    del stateful_set["spec"]["updateStrategy"]
    site.kubectl("apply", how, "-f", "-", stdin=yaml.safe_dump_all([*others, stateful_set]))

    if how.endswith("true"):
        site.kubectl(*shlex.split(re.search(r"^kubectl (patch .+)", GUIDE, re.MULTILINE)[1]))
    site.kubectl("apply", how, "-f", MANIFEST)

    assert site.get("apps", "statefulsets")["spec"]["updateStrategy"] == {"type": "OnDelete"}


# --- Drains ---


def test_drain_waits_while_another_node_is_down(cluster):
    take_down(cluster, "aegis-0")

    drain, log = cluster.spawn("kubectl", "drain", cluster.hosts()["aegis-2"])
    wait_output(cluster, log, "disruption budget")
    assert cluster.stopped == []
    cluster.down.clear()
    finish(cluster, drain, log)

    assert cluster.stopped == ["aegis-2"]
    assert not cluster.has_lost_majority


def test_drain_evicts_the_node_that_is_down(cluster):
    take_down(cluster, "aegis-0")

    finish(cluster, *cluster.spawn("kubectl", "drain", cluster.hosts()["aegis-0"]))

    assert cluster.stopped == ["aegis-0"]


def test_drained_pod_waits_for_a_spare_host(cluster):
    host = cluster.hosts()["aegis-2"]
    cluster.kubectl("taint", "node", host, "node.kubernetes.io/unschedulable:NoSchedule")  # its controller doesn't run

    finish(cluster, *cluster.spawn("kubectl", "drain", host))
    cluster.until("a pending pod", lambda: is_unschedulable(cluster, "aegis-2"))
    cluster.add_host("spare")

    cluster.until("the spare host", lambda: cluster.hosts().get("aegis-2") == "spare")
    assert not cluster.has_lost_majority


# --- Scaling down ---


@pytest.mark.parametrize("change", [(*SCALE, "3"), ("apply", "-f", MANIFEST)], ids=["scale", "apply"])
def test_members_cannot_be_scaled_away(five, change):
    assert re.search(r"aegis-[34] is still a member: run `aegis node decommission", five.try_kubectl(*change))


def test_decommissioned_node_can_be_scaled_away_while_another_is_down(five):
    five.members.remove("aegis-4")

    five.until("the guard permits it", lambda: not five.try_kubectl(*SCALE, "4"))

    five.until("four pods", lambda: len(five.pods()) == 4)
    assert (five.stopped, five.has_lost_majority) == (["aegis-4"], False)


def test_only_zero_is_permitted_below_three_pods(five):
    assert "needs three pods" in five.try_kubectl(*SCALE, "2")

    five.kubectl(*SCALE, "0")
    five.until("no pods", lambda: not five.pods())
    five.kubectl(*SCALE, "5")

    wait_available(five, 4)


def test_stopped_cluster_cannot_start_with_fewer_pods_than_members(five):
    five.kubectl(*SCALE, "0")
    five.until("no pods", lambda: not five.pods())

    assert "data-aegis-4 would have no pod" in five.try_kubectl(*SCALE, "4")


# --- Restore ---


def test_documented_restore_gives_the_first_pod_the_restored_volume(cluster):
    """The steps inside the pod run in tests/external/deploy."""
    steps = GUIDE.partition("\n### Restore\n")[2].partition("\n## ")[0]
    cluster.kubectl("apply", "-f", FILES / "backup.yaml")
    volumes = []

    for line in re.findall(r"^ +(kubectl (?!exec|wait).+)", steps, re.MULTILINE):
        finish(cluster, *cluster.spawn(*shlex.split(line.replace("deploy/", f"{ROOT}/deploy/"))))
        if "pod.yaml" in line:
            cluster.until("a host for the pod", lambda: "aegis-restore" in cluster.hosts())
            volumes.append(cluster.volumes())
    wait_available(cluster, 3)

    [restored] = volumes
    assert restored.keys() == {"data-aegis-0", "aegis-backups"}
    assert restored.items() < cluster.volumes().items()
