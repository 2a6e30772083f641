"""`aegis status` without its threads and blocking sockets."""

import aegis_replication as aegis
from aegis_replication._core.protocol.status import parse_status
from aegis_replication._server.observability.diagnosis import catalog_address, diagnose
from aegis_replication._server.observability.survey import StatusSurvey
from aegis_replication.cluster import Cluster
from aegis_replication.errors import Unavailable


async def require_healthy_status(db: aegis.Client) -> None:
    """Raise Unavailable with the problems for which `aegis status` would exit with 7."""
    reports = {each.address: parse_status(each.report) for each in await db.status() if each.node}
    survey = StatusSurvey([*reports], None)
    while survey.waiting:
        survey.add([reports.get(address) or Unavailable("no answer") for address in survey.waiting])
    nodes = survey.nodes()
    if problems := diagnose(nodes, await Cluster(db).shards() if catalog_address(nodes) else None).problems:
        raise Unavailable("; ".join(problem.text for problem in problems))
