"""How to recognize a queue's jobs by their keys, so that a group without room lets workers drain their queues.

This part of the layout lies apart from `queue_layout`, because `commands` needs it.
"""

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

_JOB_KEY: Final = re.compile(rb"(.{0,512}?/\{[^}]{1,512}\}/)job/", re.DOTALL)  # the group is the queue's prefix


def is_job_key(key: bytes) -> bool:
    """Return whether `key` is that of a job of any queue."""
    return _JOB_KEY.match(key) is not None


def are_moved_jobs(written: Sequence[bytes], removed: Iterable[bytes]) -> bool:
    """Return whether the `written` keys only replace jobs among the `removed` keys, as for a retry or a burial."""
    ended = Counter(found[1] for key in removed if (found := _JOB_KEY.match(key)))
    # A moved job has one new key, and may have an id whose key points to that.
    moved = Counter(
        (queue, key.startswith(queue + b"id/")) for key in written for queue in ended if key.startswith(queue)
    )
    return moved.total() >= len(written) and all(count <= ended[queue] for (queue, _), count in moved.items())
