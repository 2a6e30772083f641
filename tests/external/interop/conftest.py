"""Fixtures of the tests with etcd and its clients. `make test-interop` installs and runs them."""

from pathlib import Path

import pytest

from tests.external.interop.programs import Deployment, Program


@pytest.fixture
def spawn(tmp_path):
    """Starts a Program, which is killed at the end of the test."""
    programs = []

    def start(*command, **options):
        programs.append(Program(tmp_path / f"{len(programs)}-{Path(command[0]).name}.log", command, **options))
        return programs[-1]

    yield start
    for program in programs:
        program.stop()


@pytest.fixture
def deployment(tmp_path, spawn):
    """Three running nodes and two gateways."""
    deployment = Deployment(tmp_path / "cluster", spawn)
    try:
        deployment.start()
        yield deployment
    finally:
        deployment.cluster.kill_all()
