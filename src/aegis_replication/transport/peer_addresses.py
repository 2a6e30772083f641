"""The two addresses at which a peer may be found: the cluster's, and that of this start's settings."""


class PeerAddresses:
    """One peer's addresses, dialed in turn until the peer answers at one of them. Either may be out of date.

    `by_cluster` is the address that the cluster has recorded for the peer, and `by_settings` is the one in the settings
    with which this node was started.
    """

    def __init__(self, by_cluster: str, by_settings: str) -> None:
        self._from_cluster, self._from_settings = by_cluster, by_settings or by_cluster
        self.now = by_cluster  # where the peer is, or is dialed next

    @property
    def all(self) -> tuple[str, str]:
        """Both addresses, which may be the same."""
        return self._from_cluster, self._from_settings

    def update(self, by_cluster: str) -> bool:
        """Take the address that the cluster gives now. Returns whether the peer is to be dialed there."""
        if by_cluster == self._from_cluster:
            return False
        self._from_cluster = by_cluster
        is_elsewhere, self.now = by_cluster != self.now, by_cluster
        return is_elsewhere

    def on_dial_failed(self, address: str) -> None:
        """Dial the other address next, since the peer wasn't at `address`."""
        if address == self.now:
            self.now = self._from_settings if address == self._from_cluster else self._from_cluster
