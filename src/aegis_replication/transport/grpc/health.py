"""The service grpc.health.v1.Health, which meshes, load balancers and Kubernetes ask."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Final, TypeAlias

import grpc

from aegis_replication.errors import ProtocolError
from aegis_replication.transport.grpc.messages import SERVICE, decode_field
from aegis_replication.transport.grpc.stream import ENDED
from aegis_replication.transport.handshake import HANDSHAKE_SECONDS

Context: TypeAlias = "grpc.aio.ServicerContext[bytes, bytes]"

WATCH_SECONDS: Final = 0.5  # between two looks for a change
CALLS_MAX: Final = 256  # concurrent calls; watchers get half, which leaves capacity for probes

SERVING, NOT_SERVING, SERVICE_UNKNOWN = b"\x08\x01", b"\x08\x02", b"\x08\x03"  # HealthCheckResponse, encoded


class Health:
    """The health of one port. `checks` has the services by name; each returns what is wrong, as `Node.readiness` does.

    The services "" and "aegis.v1.Node" are serving as long as the port is: a mesh that kept peers away from a node
    until it is ready would keep it from becoming ready.
    """

    def __init__(self) -> None:
        self.checks: dict[str, Callable[[], Mapping[str, str]]] = {"": dict, SERVICE: dict}
        self._active_call_count = 0

    def handler(self) -> grpc.GenericRpcHandler:
        """Return the service as a server takes it.

        Requests are declared as streams, the same on the wire, so that a call is counted before its request is read.
        """
        return grpc.method_handlers_generic_handler(
            "grpc.health.v1.Health",
            {
                "Check": grpc.stream_unary_rpc_method_handler(self._check),
                "Watch": grpc.stream_stream_rpc_method_handler(self._watch),
            },
        )

    async def _check(self, requests: AsyncIterator[bytes], context: Context) -> bytes:
        """Answer with the status of the service that is asked for; with NOT_FOUND if there is none."""
        async with self._admit_call(requests, context, CALLS_MAX) as service:
            if service is None:
                await context.abort(grpc.StatusCode.NOT_FOUND, f"no such service: ask for one of {sorted(self.checks)}")
            return self._status(service)

    async def _watch(self, requests: AsyncIterator[bytes], context: Context) -> None:
        """Send the status of the service that is asked for, and then each change of it."""
        async with self._admit_call(requests, context, CALLS_MAX // 2) as service:
            sent = b""
            with contextlib.suppress(*ENDED):
                while True:
                    if (status := self._status(service)) != sent:
                        await context.write(sent := status)
                    await asyncio.sleep(WATCH_SECONDS)

    @contextlib.asynccontextmanager
    async def _admit_call(
        self, requests: AsyncIterator[bytes], context: Context, calls_max: int
    ) -> AsyncIterator[str | None]:
        """Count a call during the block, and give the service that it asks for; None for an unknown one."""
        if self._active_call_count >= calls_max:
            await context.abort(
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                f"{calls_max} health checks are already in progress: try again later",
            )
        self._active_call_count += 1
        try:
            try:
                async with asyncio.timeout(HANDSHAKE_SECONDS):
                    service = decode_field(await anext(requests)).decode(errors="replace")
            except TimeoutError, StopAsyncIteration, ProtocolError:
                await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "no HealthCheckRequest was received")
            yield service if service in self.checks else None
        finally:
            self._active_call_count -= 1

    def _status(self, service: str | None) -> bytes:
        """Return the HealthCheckResponse for `service`."""
        if service is None:
            return SERVICE_UNKNOWN
        return NOT_SERVING if any(self.checks[service]().values()) else SERVING
