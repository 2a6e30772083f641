"""What a storage engine has found out about its own files, as its replica needs to know it."""


class FileHealth:
    """The health of one engine's files. The engine's threads report to it, and the event loop reads `flaw`.

    This base serves the engines that report nothing. Every user may see its texts.
    """

    def __init__(self) -> None:
        self.flaw = ""  # why the files may not hold the replica's state; "" if nothing is known
        self.is_edited = False  # whether another program has written them
        self.is_lost = False  # whether reopening them would find other files, or none
        self._damage = ""

    @property
    def is_damaged(self) -> bool:
        """Whether a part of the files can't be read."""
        return bool(self._damage)

    def note_damage(self, damage: str) -> None:
        """Note that a part of the files can't be read."""
        self.flaw = self._damage = damage

    def note_edit(self, edit: str) -> None:
        """Note that another program has written the files."""
        self.is_edited, self.flaw = True, self._damage or edit

    def accept_edit(self) -> None:
        """Let edited files count as the replica's state, because no member has a better one. Damage stays a flaw."""
        self.is_edited, self.flaw = False, self._damage

    def forget(self) -> None:
        """Forget all flaws, because other files take the place of these."""
        self.is_edited, self.is_lost, self.flaw, self._damage = False, False, "", ""

    def inspect(self) -> None:
        """In the writer: look for what another program has done to the files, which no request may come to notice."""

    def is_lack_of_room(self, error: BaseException) -> bool:
        """Return whether an error comes from a full disk, and the engine has all its commits once it is reopened."""
        return False
