"""Health checks: gRPC's standard service, and the HTTP probes /livez and /readyz. None needs a user."""

import asyncio
from typing import Any, Final

import grpc
from aiohttp import web

from aegis_replication._gateway.api import Api
from aegis_replication._gateway.requests import decompress
from aegis_replication._gateway.schema import Proto, pb
from aegis_replication._gateway.statuses import status_of
from aegis_replication.errors import AegisError

_CHECKS: Final = {
    "/livez": ("serializable_read",),
    "/readyz": ("data_corruption", "serializable_read", "linearizable_read", "non_learner"),
}
PROBES: Final = _CHECKS | {f"{path}/{check}": (check,) for path, checks in _CHECKS.items() for check in checks}
"""The names of the checks that each path runs."""


async def answer_probe(api: Api, request: web.BaseRequest) -> web.Response:
    """Answer a request for a path of PROBES. Only the reads can fail: a gateway has no alarms and is no learner."""
    report, is_healthy = "", True
    for check in PROBES[request.path]:
        if check not in request.query.getall("exclude", ()):
            try:
                if check.endswith("_read"):
                    await api.check_health(is_serializable=check == "serializable_read")
                report += f"[+]{check} ok\n"
            except AegisError as error:
                report, is_healthy = f"{report}[-]{check} failed: {status_of(error).text}\n", False
    if not is_healthy:
        return web.Response(text=report, status=503)
    return web.Response(text=f"{report}ok\n" if "verbose" in request.query else "ok\n")


async def _check(request: Proto, context: Any) -> Proto:
    """Serve Health/Check. As in etcd, the status doesn't depend on a leader, and no service has its own."""
    if request.service:
        await context.abort(grpc.StatusCode.NOT_FOUND, "unknown service")
    return pb.HealthStatus(status="SERVING")


async def _watch(request: Proto, context: Any) -> None:
    """Serve Health/Watch. The status never changes."""
    await context.write(pb.HealthStatus(status="SERVICE_UNKNOWN" if request.service else "SERVING"))
    await asyncio.Future()


_GRPC_SERIALIZERS: Final = (
    lambda message: pb.HealthCheckRequest.FromString(decompress(message)),
    pb.HealthStatus.SerializeToString,
)
GRPC_HANDLERS: Final = {
    "/grpc.health.v1.Health/Check": grpc.unary_unary_rpc_method_handler(_check, *_GRPC_SERIALIZERS),
    "/grpc.health.v1.Health/Watch": grpc.unary_stream_rpc_method_handler(_watch, *_GRPC_SERIALIZERS),
}
