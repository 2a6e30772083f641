"""A small client of the etcd v3 API, over gRPC and JSON."""

import asyncio
import json
from contextlib import asynccontextmanager

import aiohttp
import grpc
from google.protobuf.json_format import MessageToDict

from aegis_replication._gateway.api import Api
from aegis_replication._gateway.schema import pb
from aegis_replication.transport.grpc.runtime import start_grpc
from tests.support.waiting import HUNG_SECONDS

METHODS = {method.name.partition("/")[2]: method for method in Api(None, ()).methods}
OPTIONS = [("grpc.enable_http_proxy", 0), ("grpc.max_receive_message_length", -1)]


def as_dict(message):
    return MessageToDict(message, preserving_proto_field_name=True)


class Etcd:
    """Calls return the JSON form of the response, or the `code` and `message` of the error."""

    def __init__(self, channel, session):
        self.channel, self.session = channel, session

    def stub(self, name):
        method = METHODS[name]
        response = getattr(pb, method.request.__name__.replace("Request", "Response"))
        make = self.channel.stream_stream if method.is_stream else self.channel.unary_unary
        return make(f"/{method.package}.{method.name}", method.request.SerializeToString, response.FromString)

    async def grpc(self, name, /, token="", **fields):
        request, options = METHODS[name].request(**fields), {"metadata": [("token", token)] if token else []}
        try:
            if not METHODS[name].is_stream:
                return as_dict(await self.stub(name)(request, timeout=HUNG_SECONDS, **options))
            (response,) = [each async for each in self.stub(name)([request], timeout=HUNG_SECONDS, **options)]
        except grpc.aio.AioRpcError as error:
            return {"code": error.code().value[0], "message": error.details()}
        return as_dict(response)

    async def json(self, name, /, token="", **fields):
        body = json.dumps(as_dict(METHODS[name].request(**fields)))
        answer = await self.post(METHODS[name].path, body, {"Authorization": token} if token else {})
        return answer["result"] if METHODS[name].is_stream and "result" in answer else answer

    async def post(self, path, body, headers=None):
        async with asyncio.timeout(HUNG_SECONDS), self.session.post(f"/v3/{path}", data=body, headers=headers) as reply:
            return json.loads(await reply.read()) | ({} if reply.status == 200 else {"http": reply.status})


@asynccontextmanager
async def etcd_client(url, credentials=None, context=True):
    start_grpc()
    address = url.partition("://")[2]
    if credentials is None:
        channel = grpc.aio.insecure_channel(address, OPTIONS)
    else:
        channel = grpc.aio.secure_channel(address, credentials, OPTIONS)
    async with channel, aiohttp.ClientSession(url, connector=aiohttp.TCPConnector(ssl=context)) as session:
        yield Etcd(channel, session)
