"""A client process that places orders or runs a recovery, and stops itself with SIGSTOP at a given step."""

import asyncio
import signal
from functools import partial
from multiprocessing.connection import Connection
from typing import Any

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication.transaction import DbApiResource
from tests.support.postgres import INSERT, connector

ORDERS = [f"order {each}" for each in range(4)]  # enough to span shards


class Stopping:
    """Wraps a resource, and stops the process at `step`, such as "after prepare a"."""

    in_order = asyncio.Lock()  # so that a step of one resource determines the state of the other

    def __init__(self, resource: DbApiResource, step: str) -> None:
        self.name, self._resource, self._step = resource.name, resource, step

    def __getattr__(self, method: str) -> Any:
        return partial(self._call, method)

    async def _call(self, method: str, *xids: str) -> Any:
        async with self.in_order:
            self._reach(f"before {method} {self.name}")
            result = await getattr(self._resource, method)(*xids)
            self._reach(f"after {method} {self.name}")
            return result

    def _reach(self, step: str) -> None:
        if step == self._step:
            self._step = ""
            signal.raise_signal(signal.SIGSTOP)


def order(address: str, resources: list[Stopping]) -> None:
    with sync.connect(address, timeout=120) as db, db.transaction() as tx:
        for name in ORDERS:
            tx.put(name, "")
            for resource in resources:
                tx.enlist(resource).cursor().execute(INSERT, [name])


async def order_async(address: str, resources: list[Stopping]) -> None:
    async with aegis.connect(address, timeout=120) as db, db.transaction() as tx:
        for name in ORDERS:
            await tx.put(name, "")
            for resource in resources:
                await (await tx.enlist(resource)).execute(INSERT, [name])


def main(job: str, step: str, address: str, driver: str, *servers: str) -> str:
    """Do `job`, and return its outcome."""
    named = zip("ab", servers, strict=True)
    resources = [Stopping(DbApiResource(name, connector(driver, dsn)), step) for name, dsn in named]
    if job == "recover":
        with sync.connect(address, timeout=120) as db:
            report = db.recover_resources(resources, grace=0)
        return "complete" if report.is_complete else repr(report)
    try:
        asyncio.run(order_async(address, resources)) if driver == "async" else order(address, resources)
    except aegis.Conflict:
        return "aborted"
    return "committed"


def send_outcome(pipe: Connection, *arguments: str) -> None:
    """Call `main` with the arguments, and send its result."""
    pipe.send(main(*arguments))
