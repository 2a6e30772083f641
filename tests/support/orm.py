"""An SQLAlchemyEngine whose handlers run any function, a model, and revisions that tests write."""

import textwrap

from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from aegis_replication.contrib.sqlalchemy import SQLAlchemyEngine
from tests.support.sqlite_clusters import Scripted, command


class Base(DeclarativeBase):
    pass


class Tag(Base):
    __tablename__ = "tags"
    name: Mapped[str] = mapped_column(primary_key=True)


class Empty(Scripted, SQLAlchemyEngine):
    schema = ""


class Tags(Empty):
    schema = "create table tags (name text primary key)"
    with_shards = {"shard_by": {"tags": "name"}}  # noqa: RUF012


def in_session(function):
    """Return a function of the engine that calls `function` with a session."""

    def run(engine):
        with engine.session() as session:
            return function(session)

    return run


def add_revision(directory, number, body):
    """Write the revision that follows that of the previous number."""
    (versions := directory / "versions").mkdir(parents=True, exist_ok=True)
    parent = f"'r{number - 1}'" if number > 1 else None
    head = f"import sqlalchemy as sa\nfrom alembic import op\nrevision, down_revision = 'r{number}', {parent}\n"
    (versions / f"r{number}.py").write_text(f"{head}def upgrade():\n{textwrap.indent(textwrap.dedent(body), '    ')}\n")


def upgrade(directory, revision="head"):
    return command(lambda engine: engine.run_alembic(directory, revision))
