"""Tests of how the needs of the processes that share a directory are combined."""

import sys
from itertools import permutations, product
from pathlib import Path

import pytest

from aegis_replication._client.sharing.wishes import ClassPlace, Code, Wishes, own_code
from aegis_replication.errors import ConfigError


def process(opened: int, *classes: str, release: str = "/v1", **settings: int) -> Wishes:
    places = {name: ClassPlace(f"shop:{name}", release) for name in classes}
    return Wishes(settings, {}, Code(f"{release}/python", (release,), release, places, opened), opened)


def test_later_worker_of_the_same_release_keeps_the_node() -> None:
    assert process(2, "Till", value_bytes=1).is_met_by(process(1, "Till", value_bytes=1), is_outdated=False)


def test_only_a_later_process_replaces_other_code() -> None:
    old, new = process(1, "Till"), process(2, "Till", release="/v2")

    assert not new.is_met_by(old, is_outdated=False)
    assert old.is_met_by(new, is_outdated=True)
    assert not process(2, "Till").is_met_by(old, is_outdated=True)


def test_process_without_classes_keeps_the_code_of_a_node_with_classes() -> None:
    application = process(1, "Till")

    assert process(2, release="/script").is_met_by(application, is_outdated=True)
    assert process(2, release="/script", value_bytes=1).merged(application).code == application.code


def test_later_process_decides_a_setting_and_removes_nothing() -> None:
    merged = process(1, "Till", a=1, b=1).merged(process(2, "Cart", b=2))

    assert (merged.settings, set(merged.code.classes)) == ({"a": 1, "b": 2}, {"Till", "Cart"})


def test_classes_conflict_unless_one_process_has_all() -> None:
    assert "Cart, but the others have Till" in process(2, "Cart").conflict_with(process(1, "Till"))
    assert not process(2, "Cart").conflict_with(process(1, "Cart", "Till"))
    assert not process(2, "Cart", "Till").conflict_with(process(1, "Cart"))


@pytest.mark.parametrize("python", ["/opt/app/python3", "/opt/app/Python", "/opt/app/pypy3"])
def test_node_runs_on_the_interpreter_of_the_program(python: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", python)

    assert own_code().python == python


def test_server_that_embeds_python_prefers_the_interpreter_of_its_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("executable", "prefix", "base_prefix"):
        monkeypatch.setattr(sys, name, str(tmp_path / name))
    with pytest.raises(ConfigError, match="/prefix/bin has no python"):
        own_code()

    for prefix in (sys.base_prefix, sys.prefix):
        python = Path(prefix, f"bin/python3.{sys.version_info.minor}")
        python.parent.mkdir(parents=True)
        python.touch(0o700)

        assert own_code().python == str(python)


def test_one_replacement_satisfies_any_two_processes() -> None:
    """Whatever two releases differ in, and whoever starts the node, their processes don't take turns."""
    kinds = [*product([(), ("Till",), ("Till", "Cart")], ["/v1", "/v2"], [{}, {"a": 1}, {"a": 2}])]
    for pair in product(kinds, repeat=2):
        processes = [process(at, *classes, release=path, **given) for at, (classes, path, given) in enumerate(pair, 1)]
        for starter, other in permutations(processes):
            running = starter if other.is_met_by(starter, is_outdated=False) else other.merged(starter)

            assert all(each.is_met_by(running, is_outdated=False) for each in processes), pair
