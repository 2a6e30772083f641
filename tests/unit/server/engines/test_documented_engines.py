"""The engines of the builders' guides keep the claims that the examples of `make docs` don't show."""

import re
from types import ModuleType

import pytest

import aegis_replication as aegis
from aegis_replication.storage_engine import Command, handles
from tests.support.projects import DOCS


class Add(Command[None], frozen=True, tag=20):
    ending: str


def examples(page):
    return re.findall(r"```python\n(.*?)```", (DOCS / "builders" / page).read_text("utf-8"), re.DOTALL)


def module_of(*sources):
    module = ModuleType(__name__)
    exec("".join(sources), vars(module))
    return module


def test_database_of_the_tutorial_has_under_30_lines():
    source = examples("tutorial.md")[0]

    assert module_of(source).Links.kind == "links"
    assert len(source.splitlines()) < 30


@pytest.mark.parametrize("ending", ["with", "commit", "executescript"])
async def test_dry_run_on_plain_sqlite3_refuses_a_handler_that_commits(ending):
    page = module_of(*examples("storage-engines.md")[:2])

    class Committing(page.Links):
        @handles(Add)
        def add(self, command):
            self.db.execute("insert into links values ('py', 'too early')")
            if command.ending == "with":
                with self.db:
                    pass
            elif command.ending == "commit":
                self.db.commit()
            else:
                self.db.executescript("select 1")

    async with aegis.open(state_machine=Committing, timeout=30) as db:
        with pytest.raises(aegis.InvalidCommand, match="not authorized"):
            await db.call(Add(ending))

        await db.call(page.Shorten("py", "url"))
        assert await db.query(page.Resolve("py")) == "url"
