"""The engines of the builders' guides keep the claims that the examples of `make docs` don't show."""

import re
from types import ModuleType

import pytest

import aegis_replication as aegis
from aegis_replication.storage_engine import Command, Query, handles
from tests.support.projects import DOCS


class Add(Command[None], frozen=True, tag=20):
    ending: str


class Fill(Command[None], frozen=True, tag=21):
    pass


class Sizes(Query[dict[str, int]], frozen=True, tag=22):
    pass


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
    page = module_of(*examples("other-libraries.md")[:2])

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


async def test_large_shard_is_sized_by_a_sample_that_keeps_large_rows():
    class Sampled(module_of(examples("engine-splits.md")[0]).GrowingLinks):
        @handles(Fill)
        def fill(self, command):
            self.db.executemany("insert into links values (?, 'http')", [(f"{n:06}",) for n in range(10_000)])
            self.db.execute("insert into links values ('large', ?)", ["http".ljust(100_000)])

        def configure(self, db):
            db.create_function("random", 0, iter(range(10_001)).__next__)

        @handles(Sizes)
        def sample(self, query):
            return dict(self.sizes())

    async with aegis.open(state_machine=Sampled, timeout=30) as db:
        await db.call(Fill())

        sizes = await db.query(Sizes())

    assert sizes.pop("large") == 100_005
    assert len(sizes) < 2_000
    assert sum(sizes.values()) == pytest.approx(100_000, rel=0.05)
