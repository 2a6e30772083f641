"""Metrics on the outcomes of client commands, updated per batch or entry rather than per command."""

from aegis_replication._base.histogram import Histogram


class ProposalCounts:
    """The outcomes of the commands that one replica has received since it started."""

    def __init__(self) -> None:
        # Commands that this replica put into entries as leader.
        self.proposed = 0
        # Commands among `proposed` that were lost, or whose outcome this replica could not tell.
        self.failed = 0
        # Commands rejected before being proposed, because of a full disk or lost leadership. `Intake.refused` counts
        # those rejected by backpressure.
        self.refused = 0
        # Seconds from proposing an entry to applying it, one observation an entry.
        self.durations = Histogram()
