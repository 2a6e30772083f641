"""A setting of the previous release that is gone is refused with its source and its remedy."""

import pytest

import aegis_replication as aegis
from aegis_replication.config.loading import load_config

REMEDY = "this setting was removed, .*: delete it"


def test_removed_setting_in_a_file_is_refused_with_the_name_of_the_file(tmp_path):
    (path := tmp_path / "node.toml").write_text("[raft]\nwait_for_all_founders = true\n")

    with pytest.raises(aegis.ConfigError, match=f"node.toml: raft.wait_for_all_founders: {REMEDY}"):
        load_config(path, environment={})


def test_removed_setting_in_the_environment_is_refused_with_the_name_of_the_variable():
    with pytest.raises(aegis.ConfigError, match=f"AEGIS_RAFT__WAIT_FOR_ALL_FOUNDERS: .*{REMEDY}"):
        load_config(environment={"AEGIS_RAFT__WAIT_FOR_ALL_FOUNDERS": "false"})


@pytest.mark.parametrize("function", [aegis.open, aegis.LocalCluster])
def test_removed_setting_as_an_argument_is_refused_with_the_name_of_the_function(function):
    with pytest.raises(aegis.ConfigError, match=rf"{function.__name__}\(wait_for_all_founders=...\): {REMEDY}"):
        function(wait_for_all_founders=True)
