"""The view of a node that a page's caller is allowed to see."""

from functools import partial

from aegis_replication._server.http.answer import Request
from aegis_replication._server.node.node import Node


class RedactedNode:
    """A node's reports, without the messages of exceptions that may quote data."""

    def __init__(self, node: Node) -> None:
        self.liveness = partial(node.liveness, redact=True)
        self.readiness = partial(node.readiness, redact=True)
        self.status_report = partial(node.status_report, redact=True)


def view_of(node: Node, request: Request) -> Node | RedactedNode:
    """Return the source of the reports for the caller of `request`."""
    return node if request.may_read_all else RedactedNode(node)
