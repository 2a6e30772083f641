"""Changes of members and users, and backups, without `await`: parts of the blocking Client.

Written by `make sync` (tools/make_sync.py) from the async twins: change those.
"""

import os
from typing import Any, Self

from aegis_replication._base.ids import NodeId
from aegis_replication._base.loop_thread import LoopThread
from aegis_replication._client.admin import backup, members, users
from aegis_replication._client.admin.backup import BACKUP_SECONDS, OnBackup
from aegis_replication._client.admin.members import OnProgress
from aegis_replication._client.arguments import Text
from aegis_replication._core.auth.rules import Level, User
from aegis_replication._core.protocol.admin import MemberList
from aegis_replication.storage.backup_file import BackupHead


class MembersClient:
    """The part of a client that tells who the members of a cluster are, and adds, removes and replaces them.

    In a sharded cluster the members, their roles and the leader are those of the catalog's group.

    One change is made at a time: a call waits until those before it are over. A call for something that is so already
    changes nothing, so each may be repeated. Errors of changes:

    * `ChangeRefused`, in one of its forms `WouldLoseQuorum`, `LearnerLags`, `UnknownMember` and `MemberExists`: the
      change can't be made as asked, and nothing was changed. The message says what to do.
    * `ChangePending`: other changes went on until the call timed out. Nothing was changed.
    * `OutcomeUnknown`, `DeadlineExceeded`: the change was begun, and may still come about.
    * `Refused`: the node was added, but the leader doesn't let it connect. The message says why.
    """

    _inner: members.MembersClient
    _thread: LoopThread

    @classmethod
    def around(cls, inner: Any, thread: LoopThread) -> Self:
        """Return the blocking form of `inner`, which lives on the event loop of `thread`."""
        self = cls.__new__(cls)
        self._inner, self._thread = inner, thread
        return self

    def members(self, *, timeout: float | None = None) -> MemberList:
        """Return the members as the leader sees them: their roles, addresses, and how much of the log each has.

            for row in (db.members()).members:
                print(row.node, row.role, row.lag_entries)

        Raises Unavailable or DeadlineExceeded when no leader answers.
        """
        return self._thread.call(self._inner.members(timeout=timeout))

    def add_node(
        self,
        node: NodeId,
        address: str,
        *,
        voter: bool = True,
        incarnation: int = 0,
        wait: bool = True,
        on_progress: OnProgress | None = None,
        timeout: float | None = None,
    ) -> MemberList:
        """Add a node to the cluster, and return the members when it is a voter.

            db.add_node("n4", "10.0.0.4:7481")  # where the other nodes connect to it

        The node first copies the log as a learner, and becomes a voter by itself when it has caught up. Start it before
        or after this call, without `--peers`: with `--join`, or by `open(joins=True)`.

        * `voter=False`: it stays a learner, which gets all data and has no vote.
        * `wait=False`: return as soon as it is a learner; the rest happens by itself.
        * `incarnation`: the number of its data directory, if known. A node with another directory is refused then.
        * `on_progress`: called with the members now and then while the call waits.

        Raises DeadlineExceeded if the node hasn't caught up in time; it goes on by itself.
        """
        return self._thread.call(
            self._inner.add_node(
                node, address, voter=voter, incarnation=incarnation, wait=wait, on_progress=on_progress, timeout=timeout
            )
        )

    def promote(self, node: NodeId, *, joint: bool = False, timeout: float | None = None) -> MemberList:
        """Make a learner a voter, and return the members. Raises LearnerLags while it is too far behind.

        With `joint=True` the change goes through a joint configuration, also where one step would do.
        """
        return self._thread.call(self._inner.promote(node, joint=joint, timeout=timeout))

    def demote(self, node: NodeId, *, joint: bool = False, timeout: float | None = None) -> MemberList:
        """Make a voter a learner, which gets all data and has no vote; return the members. `joint`: see `promote`."""
        return self._thread.call(self._inner.demote(node, joint=joint, timeout=timeout))

    def remove_node(self, node: NodeId, *, joint: bool = False, timeout: float | None = None) -> MemberList:
        """Remove a node from the cluster, and return the members that are left. Stop the node after that.

        A leader may remove itself: it hands its leadership over first. Raises WouldLoseQuorum if the voters that are
        left could not elect a leader. `joint`: see `promote`. Raises ChangeRefused if the node runs, and can't pass on
        changes of objects that only it has.
        """
        return self._thread.call(self._inner.remove_node(node, joint=joint, timeout=timeout))

    def set_address(self, node: NodeId, address: str, *, timeout: float | None = None) -> MemberList:
        """Tell the members at which "host:port" the other nodes reach `node` from now on; return the members.

        A node that moves does this by itself when it connects. It is needed only if it can reach no other node.
        """
        return self._thread.call(self._inner.set_address(node, address, timeout=timeout))

    def replace_node(
        self,
        old: NodeId,
        new: NodeId,
        address: str,
        *,
        wait: bool = True,
        on_progress: OnProgress | None = None,
        timeout: float | None = None,
    ) -> MemberList:
        """Replace the voter `old` by the node `new`, and return the members when that is done.

            db.replace_node("n3", "n4", "10.0.0.4:7481")

        `new` first copies the log; then both change places in one joint change, so that there are never fewer voters
        than before. `old` may be down. `address`, `wait` and `on_progress` are as in `add_node`.
        """
        return self._thread.call(
            self._inner.replace_node(old, new, address, wait=wait, on_progress=on_progress, timeout=timeout)
        )

    def transfer_leader(self, target: NodeId | None = None, *, timeout: float | None = None) -> NodeId:
        """Move leadership to the node `target`, and return the name of the leader afterwards.

        Without `target` it goes to the most suitable other voter. Writes go on meanwhile. Raises ChangeRefused if the
        node can't lead.
        """
        return self._thread.call(self._inner.transfer_leader(target, timeout=timeout))

    def set_lease(self, on: bool, *, timeout: float | None = None) -> MemberList:
        """Switch leases on or off for the whole cluster, and return the members; their `lease_ms` is 0 when off.

        With leases the leader answers reads without asking the other nodes. They are current then only while no node's
        clock runs more than a tenth too fast or too slow.
        """
        return self._thread.call(self._inner.set_lease(on, timeout=timeout))


class UsersClient(MembersClient):
    """The part of a client that says who may do what. Until the first user is defined, everybody may do everything.

    When a change returns, it holds on all nodes that the leader reaches, also for open connections. Nodes that don't
    have it yet are named in a warning of the logger "aegis.client". Errors of changes:

    * `ChangeRefused`: the user, token or role doesn't exist, or no admin would be left. Nothing was changed.
    * `PermissionDenied`: this client's user is no admin.
    * `ChangePending`, `OutcomeUnknown`: as for changes of members.
    """

    _inner: users.UsersClient
    _thread: LoopThread

    @classmethod
    def around(cls, inner: Any, thread: LoopThread) -> Self:
        """Return the blocking form of `inner`, which lives on the event loop of `thread`."""
        self = cls.__new__(cls)
        self._inner, self._thread = inner, thread
        return self

    def users(self, *, timeout: float | None = None) -> tuple[User, ...]:
        """Return all users with their roles and the ids of their tokens, ordered by name."""
        return self._thread.call(self._inner.users(timeout=timeout))

    def add_user(
        self,
        name: str,
        role: Level | None = None,
        *,
        prefix: Text = b"",
        token: str | bool = True,
        timeout: float | None = None,
    ) -> str:
        """Define a user with a `role` on the keys that begin with `prefix`, and return its token. Keep that safe.

            root = db.add_user("root", "admin")  # from now on only users are admitted
            shop = db.add_user("shop", "write", prefix="orders/")

        The first user must be an admin without a prefix, and this client goes on as that user. `token` may be one of
        your own, of 32 or more random characters; or False for a user with only a certificate, and "" is returned.
        """
        return self._thread.call(self._inner.add_user(name, role, prefix=prefix, token=token, timeout=timeout))

    def remove_user(self, name: str, *, timeout: float | None = None) -> None:
        """Remove a user. Neither its tokens nor a certificate with its name are admitted any more."""
        self._thread.call(self._inner.remove_user(name, timeout=timeout))

    def add_token(self, user: str, *, timeout: float | None = None) -> str:
        """Give a user one more token, and return it. The cluster keeps only its hash."""
        return self._thread.call(self._inner.add_token(user, timeout=timeout))

    def revoke_token(self, user: str, token_id: str, *, timeout: float | None = None) -> None:
        """Make a user's token invalid. `token_id` is one of those that `users` lists."""
        self._thread.call(self._inner.revoke_token(user, token_id, timeout=timeout))

    def grant_role(self, user: str, role: Level, *, prefix: Text = b"", timeout: float | None = None) -> None:
        """Give a user the role "read", "write" or "admin" on the keys that begin with `prefix`."""
        self._thread.call(self._inner.grant_role(user, role, prefix=prefix, timeout=timeout))

    def revoke_role(self, user: str, role: Level, *, prefix: Text = b"", timeout: float | None = None) -> None:
        """Take from a user the role that was granted with exactly this prefix."""
        self._thread.call(self._inner.revoke_role(user, role, prefix=prefix, timeout=timeout))

    def remove_all_users(self, *, timeout: float | None = None) -> None:
        """Remove all users, so that everybody may do everything again."""
        self._thread.call(self._inner.remove_all_users(timeout=timeout))


class BackupClient:
    """The part of a client that takes backups of a running cluster."""

    _inner: backup.BackupClient
    _thread: LoopThread

    @classmethod
    def around(cls, inner: Any, thread: LoopThread) -> Self:
        """Return the blocking form of `inner`, which lives on the event loop of `thread`."""
        self = cls.__new__(cls)
        self._inner, self._thread = inner, thread
        return self

    def backup(
        self,
        path: str | os.PathLike[str],
        *,
        overwrite: bool = False,
        on_progress: OnBackup | None = None,
        timeout: float = BACKUP_SECONDS,
    ) -> BackupHead:
        """Write all data of the cluster to the file at `path`, and return what the file holds.

            head = db.backup("orders.backup")
            print(head.cluster, head.snapshot_bytes)

        The backup holds every write that was acknowledged before the call. Reads and writes go on meanwhile. `restore`
        makes a new cluster of the file.

        * `overwrite=True` replaces a file that is there already. A symbolic link is followed.
        * `on_progress` is called with the bytes copied so far, and the bytes in all.
        * `timeout` is for the whole backup, an hour unless given.

        The file appears under its name when it is complete and verified; until then it is called `path`.part. The
        leader's disk needs room for one snapshot. If another node takes over the leadership meanwhile, or a chunk comes
        damaged, the backup begins anew by itself.

        A backup of a sharded cluster holds all shards as of one moment, so transactions are whole in it. Writes wait
        for about one commit while the leaders freeze their states. That takes no room on their disks, and the bytes
        in all are an estimate until the last call of `on_progress`.

        Raises StorageError if the file exists or can't be written; Unavailable or DeadlineExceeded if no leader answers
        at the beginning, within the time that any call of the client may take, or if the whole takes too long.
        """
        return self._thread.call(
            self._inner.backup(path, overwrite=overwrite, on_progress=on_progress, timeout=timeout)
        )
