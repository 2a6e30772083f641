"""Each file in deploy/ is accepted by its own tool. `make check-deploy` installs the tools and runs these tests."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.external.interop.programs import run, start_api_server

ROOT = Path(__file__).parents[3]
DEPLOY = ROOT / "deploy"


def test_systemd_accepts_the_units(tmp_path):
    names = "aegis.service", "aegis@.service", "aegis-backup.service", "aegis-backup.timer"
    units = [tmp_path / name for name in names]
    for unit in units:
        unit.write_text((DEPLOY / "systemd" / unit.name).read_text().replace("/opt/aegis", sys.prefix))

    assert "aegis" not in run("systemd-analyze", "verify", *units)  # an unknown key is only a warning


def test_compose_accepts_the_file():
    config = json.loads(run("docker-compose", "--file", DEPLOY / "docker/compose.yaml", "config", "--format", "json"))

    assert list(config["services"]) == ["n1", "n2", "n3"]
    assert {port["host_ip"] for service in config["services"].values() for port in service["ports"]} == {"127.0.0.1"}


def test_kubernetes_accepts_the_manifests_under_the_restricted_policy(deployment, spawn, tmp_path):
    kubectl = start_api_server(deployment, spawn, tmp_path)
    run(*kubectl, "create", "namespace", "shop")
    run(*kubectl, "label", "namespace", "shop", "pod-security.kubernetes.io/warn=restricted")

    strictly = ("--validate=strict", "--warnings-as-errors")
    files = ("--recursive", "--filename", DEPLOY / "kubernetes")
    run(*kubectl, "create", "serviceaccount", "default", "--namespace=shop")  # a pod needs it, and no controller runs
    created = run(*kubectl, "apply", "--namespace=shop", *strictly, *files)

    assert created.count("/aegis created") == 3
    assert "cronjob.batch/aegis-backup created" in created


def test_promtool_parses_the_queries_of_the_dashboard(tmp_path):
    panels = json.loads((DEPLOY / "grafana/aegis.json").read_bytes())["panels"]
    queries = [each["expr"].replace("$__rate_interval", "1m") for panel in panels for each in panel.get("targets", ())]
    rules = [{"record": f"query_{number}", "expr": query} for number, query in enumerate(queries)]
    (tmp_path / "rules.yml").write_text(json.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))

    assert f"SUCCESS: {len(queries)} rules found" in run("promtool", "check", "rules", tmp_path / "rules.yml")


@pytest.mark.skipif(shutil.which("hadolint") is None, reason="hadolint is not on PATH")
def test_hadolint_accepts_the_dockerfile():
    run("hadolint", "--failure-threshold", "error", DEPLOY / "docker/Dockerfile")


@pytest.mark.timeout(900)
def test_build_stage_of_the_dockerfile_installs_a_complete_package(tmp_path):
    _, stage, _ = (DEPLOY / "docker/Dockerfile").read_text().replace("\\\n", "").split("\nFROM ")
    admitted = re.findall(r"^!(.+)", (DEPLOY / "docker/Dockerfile.dockerignore").read_text(), re.MULTILINE)
    context, prefix = tmp_path / "src", tmp_path / "opt"
    for line in re.findall(r"^COPY (.+)", stage, re.MULTILINE):
        *sources, target = map(Path, line.split())
        (context / target).mkdir(exist_ok=True)
        for source in sources:
            assert str(source) in admitted
            if (ROOT / source).is_dir():
                shutil.copytree(ROOT / source, context / target, dirs_exist_ok=True)
            else:
                shutil.copy(ROOT / source, context / target)

    script = "\n".join(re.findall(r"^(?:ARG|RUN) (.+)", stage, re.MULTILINE)).replace("/opt/aegis", str(prefix))
    subprocess.run(["sh", "-ec", script], cwd=context, check=True)

    [msgspec] = re.findall(r"^msgspec==\S+", (ROOT / "requirements/dev.txt").read_text(), re.MULTILINE)
    page = "from aegis_replication._server.http.status_page.document import document; print(document().body.decode())"
    assert msgspec in run(prefix / "bin/pip", "freeze")
    assert "ui/state" in run(prefix / "bin/python", "-c", page)
    assert run(prefix / "bin/aegis", "cert", "init", "--dir", tmp_path / "certs")
