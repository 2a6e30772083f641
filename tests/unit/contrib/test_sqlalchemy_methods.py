"""A method of SQLAlchemyEngine may return its objects in place of its declared models of pydantic."""

import pytest
from pydantic import BaseModel
from sqlalchemy import ForeignKey, select
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship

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
