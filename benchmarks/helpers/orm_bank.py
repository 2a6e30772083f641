"""The bank of versus_postgres.py, with its upsert and its read written with SQLAlchemy's ORM."""

from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from aegis_replication.contrib.sqlalchemy import SQLAlchemyEngine
from aegis_replication.storage_engine import handles
from helpers.bank import BankEngine, Count, Vote


class Base(DeclarativeBase):
    """The base of the model."""


class Votes(Base):
    """A row of the table `votes`."""

    __tablename__ = "votes"
    name: Mapped[str] = mapped_column(primary_key=True)
    count: Mapped[int]


class OrmBankEngine(BankEngine, SQLAlchemyEngine):
    """The bank, with two handlers that use a session."""

    @handles(Vote)
    def _vote(self, command: Vote) -> int:
        with self.session() as session:
            session.add(votes := session.get(Votes, command.name) or Votes(name=command.name, count=0))
            votes.count += 1
        return votes.count

    @handles(Count)
    def _count(self, query: Count) -> int:
        with self.session() as session:
            return session.get_one(Votes, query.name).count
