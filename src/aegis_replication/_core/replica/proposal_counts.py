"""Counts of what became of clients' commands. They are updated once a batch or an entry, not once a command."""

from aegis_replication._base.histogram import Histogram


class ProposalCounts:
    """What became of the commands that clients sent to one replica since it started."""

    __slots__ = ("durations", "failed", "proposed", "refused")

    def __init__(self) -> None:
        # Commands that this replica put into entries as leader.
        self.proposed = 0
        # Commands among `proposed` that were lost, or whose outcome this replica could not tell.
        self.failed = 0
        # Commands refused before they were in an entry, as the disk was full or this replica no longer led. Those that
        # were refused because too much was under way are in `Intake.refused`.
        self.refused = 0
        # Seconds from proposing an entry to applying it, one observation an entry.
        self.durations = Histogram()
