"""Save an order and enqueue its e-mail in one commit. Workers send the e-mails, and retry those that fail."""

import asyncio
from dataclasses import dataclass

import aegis_replication as aegis


@dataclass
class Mail:
    to: str
    text: str


async def main() -> None:
    async with aegis.LocalCluster(3, shards=4) as cluster:
        db = cluster.client()
        orders = db.collection("orders/", str)
        outbox = db.queue("outbox", Mail)
        sent: asyncio.Queue[str] = asyncio.Queue()  # stands for the mail server

        async def place(customer: str, item: str) -> None:
            async def attempt(tx: aegis.Transaction) -> None:
                await orders.within(tx).put(customer, item)
                await outbox.within(tx).put(Mail(customer, f"Your {item} is on its way."))
                if item == "unicorn":
                    raise LookupError("no unicorn in stock")  # discards both the order and its e-mail

            try:
                await db.transact(attempt)
            except LookupError as error:
                print(f"refused {customer}: {error}")

        async def work() -> None:
            async for job in outbox:
                async with job:  # acknowledges the job, or retries it if the block raises
                    if job.value.to == "bob" and job.attempt == 1:
                        raise ConnectionError("the mail server is busy")
                    sent.put_nowait(f"to {job.value.to}, attempt {job.attempt}: {job.value.text}")

        for customer, item in ("ada", "teapot"), ("bob", "cup"), ("eve", "unicorn"):
            await place(customer, item)

        workers = [asyncio.create_task(work()) for _ in range(2)]
        placed = [entry.key async for entry in orders.scan()]
        for _ in placed:
            print(await sent.get())
        for worker in workers:
            worker.cancel()
        await asyncio.wait(workers)


asyncio.run(main())
