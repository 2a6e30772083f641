"""A method of SQLAlchemyEngine may return its objects in place of its declared models of pydantic."""

import pytest
from pydantic import BaseModel
from sqlalchemy import ForeignKey, inspect, select
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship
from sqlalchemy.orm.exc import DetachedInstanceError

import aegis_replication as aegis
from aegis_replication.contrib.sqlalchemy import SQLAlchemyEngine
from tests.support.sqlite_clusters import _engines_in_virtual_time, in_virtual_time, running  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401


class Base(DeclarativeBase):
    pass


class Book(Base):
    __tablename__ = "books"
    title: Mapped[str] = mapped_column(primary_key=True)
    author: Mapped[str] = mapped_column(ForeignKey("authors.name"))


class Author(Base):
    __tablename__ = "authors"
    name: Mapped[str] = mapped_column(primary_key=True)
    city: Mapped[str] = mapped_column(default="London")
    books: Mapped[list[Book]] = relationship()


class BookOut(BaseModel):
    title: str


class AuthorOut(BaseModel):
    name: str
    city: str
    books: list[BookOut]


class Library(SQLAlchemyEngine):
    kind = "library"
    schema = "create table authors (name primary key, city); create table books (title primary key, author)"

    @aegis.command
    def add(self, name: str, title: str, *, later_city: str = "") -> AuthorOut:
        with self.session() as session:
            session.add_all([author := Author(name=name), Book(title=title, author=name)])
            session.commit()  # expires them
        if later_city:
            author.city = later_city
        return author

    @aegis.command
    def add_wrongly(self, name: str) -> BookOut:
        with self.session() as session:
            session.add(author := Author(name=name))
        return author

    @aegis.query
    def authors(self) -> list[AuthorOut]:
        with self.session() as session:
            return session.scalars(select(Author)).all()


ADA = AuthorOut(name="ada", city="London", books=[BookOut(title="Notes")])


@in_virtual_time
async def test_result_loads_its_expired_attributes_and_lazy_relationships():
    async with running(Library) as (_, db):
        assert [await db.machine(Library).add("ada", "Notes")] == await db.machine(Library).authors() == [ADA]


@in_virtual_time
async def test_change_of_an_object_after_its_block_is_not_saved():
    async with running(Library) as (_, db):
        await db.machine(Library).add("ada", "Notes", later_city="Paris")

        assert await db.machine(Library).authors() == [ADA]


@in_virtual_time
async def test_object_that_does_not_fit_its_model_undoes_the_command():
    async with running(Library) as (_, db):
        with pytest.raises(aegis.CommandFailed, match=r"the result of Library.add_wrongly: Field required.*title"):
            await db.machine(Library).add_wrongly("ada")

        assert await db.machine(Library).authors() == []


@pytest.fixture(scope="module")
def shelves():
    """Return an engine with SQLModel's tables, which have a relationship."""
    sqlmodel = pytest.importorskip("sqlmodel")

    class Named(sqlmodel.SQLModel, registry=sqlmodel.main.registry()):
        name: str = "unnamed"

    class Volume(Named, table=True):
        id: int | None = sqlmodel.Field(default=None, primary_key=True)
        shelf: int | None = sqlmodel.Field(default=None, foreign_key="shelf.id")

    class Shelf(Named, table=True):
        id: int | None = sqlmodel.Field(default=None, primary_key=True)
        volumes: list[Volume] = sqlmodel.Relationship()

    class Shelves(SQLAlchemyEngine):
        kind, session_class = "shelves", sqlmodel.Session
        schema = """create table shelf (id integer primary key, name);
            create table volume (id integer primary key, name, shelf)"""

        @aegis.command
        def add(self, name: str) -> tuple[Shelf, Volume, Named]:
            with self.session() as session:
                session.add(shelf := Shelf(name=name, volumes=[volume := Volume(name="Notes")]))
                session.commit()  # expires them
            return shelf, volume, shelf

    return Shelves


@in_virtual_time
async def test_model_of_a_table_loads_its_expired_columns_instead_of_arriving_with_defaults(shelves):
    async with running(shelves) as (_, db):
        shelf, _, named = await db.machine(shelves).add("top")

    assert (shelf.model_dump(), named.model_dump()) == ({"id": 1, "name": "top"}, {"name": "top"})


@in_virtual_time
async def test_relationship_of_a_result_raises_instead_of_passing_for_empty(shelves):
    async with running(shelves) as (_, db):
        shelf, volume, _ = await db.machine(shelves).add("top")

    with pytest.raises(DetachedInstanceError, match="volumes"):
        _ = shelf.volumes
    assert inspect(volume).transient  # it has no relationship, so a session would still insert it
