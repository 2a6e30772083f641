"""One data directory for several processes: its node runs in a process of its own, for as long as it has clients.

In reading order: `sources` identifies code, and `wishes` describes the node that a process needs. `succession` decides
which node to start, `launch` starts it, `dialer` connects, and `client` makes the calls. `_server.shared_node` is the
node's process.
"""
