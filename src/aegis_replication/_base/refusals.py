"""Refusals that our own code tells apart. Programs catch their public bases."""

from collections.abc import Iterable

from aegis_replication.errors import InvalidArgument, InvalidCommand


class UnknownFields(InvalidCommand):
    """The arguments of a call have fields that the node's class lacks. `paths` names them, as in `value.plan`."""

    def __init__(self, message: str, paths: Iterable[str] = ()) -> None:
        super().__init__(message)
        self.paths = tuple(paths)


class UnclearShard(InvalidArgument):
    """A call of a storage engine doesn't select one shard. The message advises a program on how to send it."""
