"""The unreplicated state behind watches and leases: parked polls, and the lease clock of a leader."""
