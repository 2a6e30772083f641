"""Tests of how the needs of the processes that share a directory are combined."""

import sys
from pathlib import Path

import pytest

from aegis_replication._base.system.node_process import python_in
from aegis_replication._client.sharing.wishes import ClassPlace, Code, Wishes, own_code
from aegis_replication.errors import ConfigError


def process(opened: int, *classes: str, release: str = "/v1", **settings: int) -> Wishes:
    places = {name: ClassPlace(f"shop:{name}", release) for name in classes}
    return Wishes(settings, {}, Code(f"{release}/python", (release,), release, places, opened), opened)


def test_later_process_decides_a_setting_and_removes_nothing() -> None:
    assert process(1, a=1, b=1).with_settings_of(process(2, b=2)).settings == {"a": 1, "b": 2}


@pytest.mark.parametrize(("name", "counts"), [("INVOCATION_ID", False), ("SSH_CLIENT", False), ("SSH_HOST", True)])
def test_variable_counts_unless_it_is_new_in_each_run(name: str, counts: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    before = own_code()

    monkeypatch.setenv(name, "another")

    assert (own_code() != before) == counts


def test_frozen_program_is_told_that_it_cannot_share_a_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "frozen", True, raising=False)

    with pytest.raises(ConfigError, match="a frozen program can't start"):
        own_code()


def test_classes_conflict_only_with_a_state_machine_or_with_those_of_another_program() -> None:
    assert "a state_machine, but the others have Till" in process(2, "").conflict_with(process(1, "Till"))
    assert process(2, "Till").conflict_with(process(1, ""))
    assert not process(2).conflict_with(process(1, ""))
    assert not process(2, "Cart").conflict_with(process(1, "Till"))
    assert not process(2, "Cart", release="/v2").conflict_with(process(1, "Cart", "Till"))
    assert process(2, "Cart", release="/jobs").conflict_with(process(1, "Till"))


@pytest.mark.parametrize("python", ["/opt/app/python3", "/opt/app/Python", "/opt/app/pypy3"])
def test_node_runs_on_the_interpreter_of_the_program(python: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", python)

    assert own_code().python == python


def test_server_that_embeds_python_prefers_the_interpreter_of_its_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("executable", "prefix", "base_prefix"):
        monkeypatch.setattr(sys, name, str(tmp_path / name))
    with pytest.raises(ConfigError, match=r"prefix(/bin)? has no python"):
        own_code()

    for prefix in (sys.base_prefix, sys.prefix):
        python = Path(python_in(prefix))
        python.parent.mkdir(parents=True)
        python.touch(0o700)

        assert own_code().python == str(python)
        assert python.name in (f"python3.{sys.version_info.minor}", "python.exe")
