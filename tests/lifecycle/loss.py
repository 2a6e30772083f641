"""What the manual allows a restore, a recovery or a cut of the log to lose: docs/how-to/recovery.md."""

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True)
class Loss:
    """The step from one cluster to the next. `since` and `until` are values of `Record.position`.

    `state_of` returns a key's state as `aegis cluster recover` names it. A `complete` key continues from `until`, and
    an `unsure` one from any moment between the two positions. A `missing` key is gone.
    """

    since: int
    until: int
    state_of: Callable[[str], str] = lambda key: "unsure"
    is_one_moment: bool = True  # whether all keys continue from the same moment
    is_restore: bool = False  # a backup has only committed entries, whereas a survivor's log may have others

    def kept_before(self, key: str) -> int:
        """Return the position before which every acknowledged write of `key` is kept."""
        return {"complete": self.until, "unsure": self.since, "missing": 0}[self.state_of(key)]
