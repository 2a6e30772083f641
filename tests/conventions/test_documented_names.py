"""`make documented-names` notices what a page shows and the package lacks."""

import sys
from importlib import import_module
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGE = """
Set `AEGIS_TOKEN` or `AEGIS_GONE`, and run `aegis kv get --gone`.

```python
from aegis_replication.crdt import GCounter, Gone
aegis.open("data", shards=2, gone=True)
```

```toml
[raft]
snapshot_threshold = 5
gone = 1
```
"""


@pytest.fixture
def check(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "tools/documented_names")
    yield import_module("check")
    del sys.modules["check"], sys.modules["shown"]


@pytest.mark.long
def test_each_kind_of_item_is_found_exactly_if_the_package_has_it(check):
    items = sorted(set(check.items_of(PAGE, is_api_reference=False)))
    kept = {"name crdt.GCounter", "argument open shards", "command aegis kv get", "setting raft.snapshot_threshold"}
    gone = {"name crdt.Gone", "argument open gone", "flag aegis kv get --gone", "setting raft.gone"}

    present = set(check.present_in(ROOT / "src", items))

    assert kept | {"variable AEGIS_TOKEN"} <= present
    assert gone | {"variable AEGIS_GONE"} <= set(items) - present


def test_lost_item_needs_an_upgrade_step_and_the_list_names_only_lost_items(check):
    pages = dict.fromkeys(["name a", "name b", "name c", "name d"], "page.md")
    removed = check.listed("# a comment\nname b  use a\nname c\nname a  it is still there\n")

    problems = check.compare(pages, ["name a"], removed)

    assert [problem.split(":")[0] for problem in problems] == [
        "name c (page.md) is gone",
        "name d (page.md) is gone",
        "name a isn't a lost item",
    ]
