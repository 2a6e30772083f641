"""The service of docs/how-to/coordination.md reloads its configuration."""

import re

from tests.support.waiting import until


def test_service_applies_a_valid_setting_and_ignores_an_invalid_one(project):
    page = project.copy_files("how-to/coordination.md")
    valid, invalid = re.findall(r"^aegis kv put settings/.*", page, re.MULTILINE)
    log = project.start("python service.py")
    until("the service has started", lambda: "INFO" in log())

    project.run(f"{valid} --timeout 120").check_returncode()
    until("the service has reloaded", lambda: "DEBUG" in log())
    project.run(f"{invalid} --timeout 120").check_returncode()
    until("the service has seen the invalid value", lambda: log().count("\n") >= 3)

    assert f"```text\n{log()}```" in page
