"""Changes of members and users, and backups, without `await`: parts of the blocking Client.

Written by `make sync` (tools/make_sync.py) from the async twins: change those.
"""

# mypy: disable-error-code="empty-body"
import os

from aegis_replication._base.ids import NodeId
from aegis_replication._client.admin import backup, members, users
from aegis_replication._client.admin.backup import BACKUP_SECONDS, OnBackup
from aegis_replication._client.admin.members import OnProgress
from aegis_replication._client.arguments import Text
from aegis_replication._core.auth.rules import Level, User
from aegis_replication._core.consensus.cluster_settings import ClusterSettings, DefaultLevel
from aegis_replication._core.protocol.admin import MemberList
from aegis_replication.storage.backup_file import BackupHead
from aegis_replication.sync._twin import GeneratedTwin, implemented_by


class MembersClient(GeneratedTwin):
    """The membership methods of Client: list, add, remove and replace nodes.

    In a sharded cluster the members, their roles and the leader are those of the catalog's group.

    Changes run one at a time, so a call waits for earlier changes to finish. They are idempotent, and may raise:

    * `ChangeRefused` or its subclasses `WouldLoseQuorum`, `LearnerLags`, `UnknownMember` and `MemberExists`: the change
      was rejected and had no effect. The message says what to do.
    * `ChangePending`: other changes were in progress until the call timed out. Nothing was changed.
    * `OutcomeUnknown`, `DeadlineExceeded`: the change has started and may still complete.
    * `Refused`: the node was added, but the leader rejects its connection. The message says why.
    """

    _inner: members.MembersClient

    def members(self, *, timeout: float | None = None) -> MemberList:
        """Return the members as the leader sees them: their roles, addresses and replication progress.

            for row in (db.members()).members:
                print(row.node, row.role, row.lag_entries)

        Raises Unavailable or DeadlineExceeded if no leader responds.
        """
        return self._thread.call(self._inner.members(timeout=timeout))

    @implemented_by(lambda self, *args, **kwargs: self._thread.call(self._inner.add_node(*args, **kwargs)))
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

        The node first copies the log as a learner, and is promoted automatically once it has caught up. Start it before
        or after this call, without `--peers`: with `--join`, or by `open(joins=True)`.

        * `voter=False`: the node stays a learner, which replicates all data but doesn't vote.
        * `wait=False`: return as soon as the node is a learner; promotion follows automatically.
        * `incarnation`: the id of the node's data directory, if known. A node with another directory is rejected.
        * `on_progress`: called periodically with the members while the call waits.

        Raises DeadlineExceeded if the node hasn't caught up in time; it continues in the background.
        """

    def promote(self, node: NodeId, *, joint: bool = False, timeout: float | None = None) -> MemberList:
        """Make a learner a voter, and return the members. Raises LearnerLags while it is too far behind.

        `joint=True` forces joint consensus even if a single-step change would suffice.
        """
        return self._thread.call(self._inner.promote(node, joint=joint, timeout=timeout))

    def demote(self, node: NodeId, *, joint: bool = False, timeout: float | None = None) -> MemberList:
        """Demote a voter to a learner, which replicates but doesn't vote, and return the members. See `promote`."""
        return self._thread.call(self._inner.demote(node, joint=joint, timeout=timeout))

    def remove_node(self, node: NodeId, *, joint: bool = False, timeout: float | None = None) -> MemberList:
        """Remove a node from the cluster, and return the members that are left. Stop the node after that.

        If `node` is the leader, it transfers leadership first. Raises WouldLoseQuorum if the remaining voters could not
        elect a leader, and ChangeRefused if the node is running and can't replicate CRDT updates that only it has. For
        `joint`, see `promote`.
        """
        return self._thread.call(self._inner.remove_node(node, joint=joint, timeout=timeout))

    def set_address(self, node: NodeId, address: str, *, timeout: float | None = None) -> MemberList:
        """Set the peer address of `node` to the "host:port" `address`, and return the members.

        A node announces its new address when it connects, so this call is needed only if it can reach no peer.
        """
        return self._thread.call(self._inner.set_address(node, address, timeout=timeout))

    @implemented_by(lambda self, *args, **kwargs: self._thread.call(self._inner.replace_node(*args, **kwargs)))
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
        """Replace the voter `old` with the node `new`, and return the members once the change is complete.

            db.replace_node("n3", "n4", "10.0.0.4:7481")

        `new` first copies the log; then one joint change swaps the two nodes, so that there are never fewer voters than
        before. `old` may be down. `address`, `wait` and `on_progress` are as in `add_node`.
        """

    def transfer_leader(self, target: NodeId | None = None, *, timeout: float | None = None) -> NodeId:
        """Transfer leadership to the node `target`, and return the name of the new leader.

        `target` defaults to the most suitable other voter. Writes continue during the leadership transfer. Raises
        ChangeRefused if the node can't become leader.
        """
        return self._thread.call(self._inner.transfer_leader(target, timeout=timeout))

    def set_lease(self, on: bool, *, timeout: float | None = None) -> MemberList:
        """Turn lease reads on or off for the cluster, and return the members, whose `lease_ms` is 0 if they are off.

        With leases the leader serves reads without contacting the other nodes. Such reads are linearizable only while
        every node's clock rate is accurate to within 10%.
        """
        return self._thread.call(self._inner.set_lease(on, timeout=timeout))

    @implemented_by(lambda self, *args, **kwargs: self._thread.call(self._inner.cluster_settings(*args, **kwargs)))
    def cluster_settings(
        self,
        *,
        consistency_level: DefaultLevel | None = None,
        value_bytes: int | None = None,
        timeout: float | None = None,
    ) -> ClusterSettings:
        """Change the given settings for the whole cluster, and return all settings. Without arguments, only read them.

        * `consistency_level`: the default consistency level of calls.
        * `value_bytes`: the size limit of new values, 1 KiB to 8 MiB. Stored values stay readable.

        A node that was started with an explicit setting keeps it. Raises ConfigError for an invalid value, and
        ChangeRefused until all members support cluster settings.
        """


class UsersClient(MembersClient):
    """The access control methods of Client. Access is unrestricted until the first user is defined.

    When a call returns, its change applies on all nodes that the leader reaches, including on open connections. The
    logger "aegis.client" warns about nodes that don't have it yet. Changes may raise:

    * `ChangeRefused`: the user, token or role doesn't exist, or no admin would be left. Nothing was changed.
    * `PermissionDenied`: this client's user is no admin.
    * `ChangePending`, `OutcomeUnknown`: as for changes of members.
    """

    _inner: users.UsersClient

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
        """Create a user with `role` on the keys that begin with `prefix`, and return the user's secret token.

            root = db.add_user("root", "admin")  # from now on only users are admitted
            shop = db.add_user("shop", "write", prefix="orders/")

        The first user must be an admin without a prefix, and this client then authenticates as that user. `token` may
        be your own token of 32 or more random characters. `token=False` creates a certificate-only user and returns "".
        """
        return self._thread.call(self._inner.add_user(name, role, prefix=prefix, token=token, timeout=timeout))

    def remove_user(self, name: str, *, timeout: float | None = None) -> None:
        """Remove a user. The user's tokens and certificates are rejected from then on."""
        self._thread.call(self._inner.remove_user(name, timeout=timeout))

    def add_token(self, user: str, *, timeout: float | None = None) -> str:
        """Create and return an additional token for a user. The cluster stores only its hash."""
        return self._thread.call(self._inner.add_token(user, timeout=timeout))

    def revoke_token(self, user: str, token_id: str, *, timeout: float | None = None) -> None:
        """Revoke a user's token. `users` lists the values for `token_id`."""
        self._thread.call(self._inner.revoke_token(user, token_id, timeout=timeout))

    def grant_role(self, user: str, role: Level, *, prefix: Text = b"", timeout: float | None = None) -> None:
        """Give a user the role "read", "write" or "admin" on the keys that begin with `prefix`."""
        self._thread.call(self._inner.grant_role(user, role, prefix=prefix, timeout=timeout))

    def revoke_role(self, user: str, role: Level, *, prefix: Text = b"", timeout: float | None = None) -> None:
        """Revoke the role that was granted to a user with exactly this prefix."""
        self._thread.call(self._inner.revoke_role(user, role, prefix=prefix, timeout=timeout))

    def remove_all_users(self, *, timeout: float | None = None) -> None:
        """Remove all users, which disables access control."""
        self._thread.call(self._inner.remove_all_users(timeout=timeout))


class BackupClient(GeneratedTwin):
    """The backup method of Client."""

    _inner: backup.BackupClient

    @implemented_by(lambda self, *args, **kwargs: self._thread.call(self._inner.backup(*args, **kwargs)))
    def backup(
        self,
        path: str | os.PathLike[str],
        *,
        overwrite: bool = False,
        on_progress: OnBackup | None = None,
        timeout: float = BACKUP_SECONDS,
    ) -> BackupHead:
        """Back up all data of the cluster to the file at `path`, and return the backup's header.

            head = db.backup("orders.backup")
            print(head.cluster, head.snapshot_bytes)

        The backup contains every write acknowledged before the call. Reads and writes continue during the backup.
        `restore` creates a new cluster from the file. Users, leases and CRDT objects are included, except for updates
        of objects that only an unreachable member has: `head.objects_missing` names such members.

        * `overwrite=True` replaces an existing file. A symbolic link is followed.
        * `on_progress` is called with the bytes copied so far and the total.
        * `timeout` covers the whole backup, and defaults to one hour.

        The file is written as `path`.part and renamed when it is complete and verified. The leader needs disk space for
        one snapshot. If the leader changes or a chunk is corrupt, the backup restarts automatically.

        A backup of a sharded cluster is a consistent snapshot of all shards, with no partial transactions. Writes pause
        for about one commit while the leaders freeze their states. The leaders need no disk space, and the total is an
        estimate until the last call of `on_progress`.

        Raises StorageError if the file exists or can't be written. Raises Unavailable or DeadlineExceeded if no leader
        replies at the start within the client's default timeout, or if `timeout` expires.
        """
