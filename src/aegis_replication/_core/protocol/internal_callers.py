"""The connection numbers of the requests that a node makes itself. They are negative, so no client has one."""

from typing import Final

PRUNING_CONNECTION: Final = -(2**60)
"""The connection of a recorded engine's pruning and adoption. The host drops its replies."""

LEADER_CONNECTION_BASE: Final = -(2**61)
"""The base of the connections of a leader's ticks and periodic commands. Each group subtracts its id."""

RESOLVER_CONNECTION: Final = -(2**62)
"""The connection of the resolver, which takes its replies out of the effects."""
