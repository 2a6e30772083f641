"""The README's client example, which needs a running cluster, works."""

import re
from pathlib import Path

from aegis_replication import sync
from tests.support.free_ports import addresses

README = (Path(__file__).parents[2] / "README.md").read_text(encoding="utf-8")


def test_client_example_writes_and_reads_a_key(project):
    (address,) = addresses(1)
    source = re.search(r"^```python no-run.*?\n(.*?)^```", README, re.MULTILINE | re.DOTALL)[1]
    (project.directory / "client.py").write_text(re.sub(r'aegis://[^"]+', address, source))

    with sync.open(listen=address):
        assert project.run("python client.py").stdout == "b'hello'\n"
