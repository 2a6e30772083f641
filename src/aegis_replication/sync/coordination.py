"""Watches, expiry, leases and locks without `await`: a part of the blocking Client.

Written by `make sync` (tools/make_sync.py) from the async twins: change those.
"""

from aegis_replication._base.options import WriteLevel
from aegis_replication._client.arguments import Text
from aegis_replication._client.coordination import calls
from aegis_replication._client.coordination.calls import ROOT, TTL_SECONDS
from aegis_replication._client.guards import Ttl
from aegis_replication.sync._twin import GeneratedTwin
from aegis_replication.sync.locks import Election, Lease, Lock
from aegis_replication.sync.watch import Mirror, Watch


class CoordinationClient(GeneratedTwin):
    """The part of Client that watches keys, lets them expire, and holds locks."""

    _inner: "calls.CoordinationClient"

    def watch(
        self,
        key: Text | None = None,
        *,
        prefix: Text | None = None,
        start: Text | None = None,
        end: Text | None = None,
        initial: bool = False,
        since: str | None = None,
        timeout: float | None = None,
    ) -> Watch:
        """Return the stream of changes of `key`, or of a range that is given as in `list`.

            with db.watch(prefix="cfg/", initial=True) as changes:
                for change in changes:
                    print(change.kind, change.key, change.value)

        Each change after the start of the block is delivered once, in order for each key and within a shard. With
        `initial`, the existing keys come first. `since` resumes at a cursor instead. If a key or range is given, the
        cursor must be from a watch of it, or InvalidArgument is raised; otherwise the cursor determines the range.

        Raises Compacted if an undelivered change of these keys has left the history. Raises Unavailable if the start
        takes `timeout` seconds, or if no current replica answers for that long later. Without `timeout`, the start has
        the client's timeout, and the iteration outlasts any outage. To limit the wait for a change, call the watch's
        `get(timeout=)`.
        """
        return Watch.around(
            self._inner.watch(key, prefix=prefix, start=start, end=end, initial=initial, since=since, timeout=timeout),
            self._thread,
        )

    def mirror(
        self, prefix: Text, *, start: Text | None = None, end: Text | None = None, timeout: float | None = None
    ) -> Mirror:
        """Return a read-only mapping of the keys that begin with `prefix`, which stays current during its block.

            with db.mirror("cfg/") as config:
                print(config.get("cfg/level"))

        The mirror recovers from outages and from Compacted automatically. Entering the block raises Unavailable if
        the keys aren't loaded within `timeout` seconds. Without `timeout`, the first request has the client's timeout.
        `start` and `end` narrow the range as in `list`.
        """
        return Mirror.around(self._inner.mirror(prefix, start=start, end=end, timeout=timeout), self._thread)

    def ttl(self, key: Text, *, timeout: float | None = None) -> float | None:
        """Return the seconds until `key` expires: `math.inf` if it never does, and None if it is absent.

        For a leased key, this is the time left without another renewal, or 0 if the lease is another user's.
        """
        return self._thread.call(self._inner.ttl(key, timeout=timeout))

    def touch(
        self, key: Text, ttl: Ttl | None, *, consistency: WriteLevel | None = None, timeout: float | None = None
    ) -> int:
        """Set `key` to expire `ttl` seconds from now (None: never). Return its new version, or 0 if it is absent.

        The key keeps its value and is detached from its lease. Watches see a put.
        """
        return self._thread.call(self._inner.touch(key, ttl, consistency=consistency, timeout=timeout))

    def lease(self, ttl: Ttl = TTL_SECONDS) -> Lease:
        """Return a lease, whose keys are deleted at the end of its block, or `ttl` seconds after its last renewal.

            with db.lease(ttl=10) as lease:
                db.put("services/a", "10.0.0.7:80", lease=lease)

        The client renews the lease in the background. If that fails for `ttl` seconds, the block raises LeaseLost.
        """
        return Lease.around(self._inner.lease(ttl), self._thread)

    def lock(self, name: Text, *, ttl: Ttl = TTL_SECONDS, timeout: float | None = None, root: Text = ROOT) -> Lock:
        """Return a fair lock that is held during its block, under a lease of `ttl` seconds. It is not reentrant.

            with db.lock("nightly", timeout=60) as held:
                db.batch().fence(held).put("report", "done").commit()

        If the lock is not acquired within `timeout` seconds, NotAcquired is raised; 0 tries once, and None waits
        indefinitely, also through outages. If the lease is lost or the holder's key is changed, the block raises
        LeaseLost. The lock's keys begin with `root`.
        """
        return Lock.around(self._inner.lock(name, ttl=ttl, timeout=timeout, root=root), self._thread)

    def semaphore(
        self, name: Text, slots: int, *, ttl: Ttl = TTL_SECONDS, timeout: float | None = None, root: Text = ROOT
    ) -> Lock:
        """Return a lock that admits `slots` holders at a time. The other arguments are those of `lock`.

        While the semaphore has holders or waiters, a different number of `slots` raises InvalidArgument. Fencing tokens
        increase separately for each slot.
        """
        return Lock.around(self._inner.semaphore(name, slots, ttl=ttl, timeout=timeout, root=root), self._thread)

    def election(self, name: Text, *, ttl: Ttl = TTL_SECONDS, root: Text = ROOT) -> Election:
        """Return the election `name`: a lock whose holder publishes a value.

            with db.election("scheduler").campaign("worker-1") as held:
                print("leading with token", held.token)

        `ttl` and `root` are those of `lock`.
        """
        return Election.around(self._inner.election(name, ttl=ttl, root=root), self._thread)
