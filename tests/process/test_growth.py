"""The steps of docs/how-to/grow.md, read from the page and run on real processes under a running application."""

import ast
import asyncio
import os
import re
import shlex
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from random import Random
from string import Template

import pytest

import aegis_replication as aegis
from aegis_replication._tools.harness.polling import wait_until
from aegis_replication._tools.harness.processes import free_ports
from aegis_replication.cluster import Cluster, NodeStatus
from aegis_replication.errors import ClaimLost
from aegis_replication.shard.catalog import BUSY_REQUESTS_MAX
from tests.process.copies import ORIGINAL, Copy
from tests.support.disk_extra import skip_without_rocksdict

PAGE = Path(__file__).parents[2] / "docs" / "how-to" / "grow.md"
ADDRESS = re.compile(r"127\.0\.0\.1:\d+")
BLOCK = re.compile(r"^```(python|sh).*?\n(.*?)^```", flags=re.MULTILINE | re.DOTALL)

SEED = 20270203
HUNG_SECONDS = 120.0
PAUSE_SECONDS = 0.02  # between two steps of a task, so that the nodes get most of the CPU
ACCOUNTS = 12


class Reader:
    """Follows the page as its reader would, with free ports and in a temporary directory."""

    def __init__(self, directory: Path) -> None:
        page = PAGE.read_text(encoding="utf-8")
        addresses = sorted(set(ADDRESS.findall(page)))
        self.addresses = {old: f"127.0.0.1:{port}" for old, port in zip(addresses, free_ports(len(addresses)))}
        page = ADDRESS.sub(lambda match: self.addresses[match[0]], page).replace(" ./", f" {directory}/")
        self.unread = dict(section.split("\n", 1) for section in page.split("\n## ")[1:])
        self.embedded: aegis.Database | None = None
        self.processes: dict[str, Copy] = {}
        self._directory = directory
        self._variables: dict[str, str] = {}

    async def follow(self, heading: str, after_each: Callable[[], Awaitable[None]] | None = None) -> None:
        """Run the blocks of the next section, and call `after_each` after each command."""
        assert heading == next(iter(self.unread))
        for language, text in BLOCK.findall(self.unread.pop(heading)):
            for command in [text] if language == "python" else text.splitlines():
                print(command)
                await (self._reopen(command) if language == "python" else self._run(command))
                if after_each is not None:
                    await after_each()

    async def close(self) -> None:
        """Stop all nodes."""
        for process in self.processes.values():
            process.kill()
            process.wait()
        if self.embedded is not None:
            await self.embedded.close()

    async def _reopen(self, program: str) -> None:
        """Restart the embedded node with the arguments that `program` passes to `aegis.open`."""
        calls = [node for node in ast.walk(ast.parse(program)) if isinstance(node, ast.Call)]
        (call,) = [each for each in calls if ast.unparse(each.func) == "aegis.open"]
        options = {each.arg: ast.literal_eval(each.value) for each in call.keywords}
        if self.embedded is not None:
            await self.embedded.close()
        self.embedded = aegis.open(self._directory / ast.literal_eval(call.args[0]), timeout=HUNG_SECONDS, **options)
        await self.embedded.start()
        await self._wait_healthy("n1")

    async def _run(self, line: str) -> None:
        """Run one line of a shell script."""
        match shlex.split(Template(line).substitute(self._variables)):
            case ["aegis", *words, "&"]:
                await self._restart(words[words.index("--name") + 1], words)
            case ["aegis", *words]:
                run = partial(ORIGINAL.run, *words, timeout=HUNG_SECONDS, text=True, **self._variables)
                done = await asyncio.to_thread(run)
                print(done.stdout, done.stderr)
                assert done.returncode == 0
            case [*_, assignment]:
                name, value = assignment.split("=")
                self._variables[name] = value

    async def _restart(self, name: str, words: list[str]) -> None:
        """Start a node's process, after stopping its previous one."""
        if name in self.processes:
            self.processes[name].terminate()
            assert await asyncio.to_thread(self.processes[name].wait, HUNG_SECONDS) == 0
        log = self._directory / f"{name}.log"
        self.processes[name] = await asyncio.to_thread(ORIGINAL.start, words, os.environ | self._variables, log, log)
        await self._wait_healthy(name)

    async def _wait_healthy(self, name: str) -> None:
        """Wait until `name` is a member, and all members have caught up."""

        async def is_healthy() -> bool:
            nodes = {node.id: node.status for node in await Cluster(self.embedded).nodes()}
            return name in nodes and set(nodes.values()) == {NodeStatus.HEALTHY}

        assert await wait_until(is_healthy, seconds=HUNG_SECONDS), await Cluster(self.embedded).nodes()


class Application:
    """Transfers, a watch, locks and a queue on one client. It handles no outage, so any failed call fails the test."""

    def __init__(self, db: aegis.Client, name: str) -> None:
        self._db, self._name, self._random = db, name, Random(f"{SEED}/{name}")
        self._receipts = db.queue(name, int, visibility=3, attempts=100)
        self._balances = {f"{name}/account/{number}": [0] for number in range(ACCOUNTS)}  # each value so far
        self._watched = {account: [0] for account in self._balances}
        self._tokens: list[int] = []
        self._steps = Counter(transfer=0, watch=0, lock=0, queue=0)
        self._is_ending = False

    async def run(self) -> None:
        """Work until `end` is called, with one lock held throughout, and check the results."""
        db, name = self._db, self._name
        async with db.lock(f"{name}-owner", ttl=30) as owner, db.watch(prefix=f"{name}/account/") as changes:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._repeat("transfer", partial(self._transfer, owner)))
                group.create_task(self._repeat("lock", self._take_turn))
                group.create_task(self._repeat("watch", partial(self._watch, changes)))
                group.create_task(self._repeat("queue", self._send_receipt))
            async with asyncio.timeout(HUNG_SECONDS):
                while self._steps["watch"] < 2 * self._steps["transfer"]:
                    self._steps["watch"] += await self._watch(changes)
                while self._steps["queue"] < self._steps["transfer"]:
                    self._steps["queue"] += await self._send_receipt()
        await self._check()

    def end(self) -> None:
        """Start no further transfer."""
        self._is_ending = True

    async def wait_progress(self) -> None:
        """Wait until each task has completed a few more steps."""
        before = self._steps.copy()

        async def has_advanced() -> bool:
            return all(self._steps[task] >= steps + 3 for task, steps in before.items())

        assert await wait_until(has_advanced, seconds=HUNG_SECONDS), f"{self._name}: {before}, then {self._steps}"

    async def _repeat(self, task: str, step: Callable[[], Awaitable[bool]]) -> None:
        while not self._is_ending:
            self._steps[task] += await step()
            await asyncio.sleep(PAUSE_SECONDS if task in ("transfer", "lock") else 0)

    async def _transfer(self, owner: aegis.Held) -> bool:
        """Move money under the owner's fence, and queue a receipt in the same transaction."""
        amount = self._random.randint(1, 100)
        amounts = dict(zip(self._random.sample(sorted(self._balances), 2), (-amount, amount)))

        async def transfer(tx: aegis.Transaction) -> None:
            tx.fence(owner)
            for account, change in amounts.items():
                item = await tx.get(account)
                await tx.put(account, str(change + (int(item.value) if item else 0)))
            await self._receipts.within(tx).put(self._steps["transfer"])

        await self._db.transact(transfer)
        for account, change in amounts.items():
            self._balances[account].append(self._balances[account][-1] + change)
        return True

    async def _take_turn(self) -> bool:
        async with self._db.lock(f"{self._name}-turn", ttl=30) as held:
            await self._db.batch().fence(held).increment(f"{self._name}/turns").commit()
            self._tokens.append(held.token)
        return True

    async def _watch(self, changes: aegis.Watch) -> bool:
        if change := await changes.get(timeout=1):
            self._watched[change.key.decode()].append(int(change.value))
        return change is not None

    async def _send_receipt(self) -> bool:
        async def send(tx: aegis.Transaction) -> None:
            await tx.increment(f"{self._name}/sent/{job.value}")
            await self._receipts.within(tx).ack(job)

        if job := await self._receipts.get(timeout=1):
            with suppress(ClaimLost):  # the claim has lapsed during a pause, and the job returns
                await self._db.transact(send)
                return True
        return False

    async def _check(self) -> None:
        db, name = self._db, self._name
        balances = {item.key.decode(): int(item.value) async for item in db.scan(prefix=f"{name}/account/")}
        assert balances == {account: values[-1] for account, values in self._balances.items() if values[1:]}
        assert self._watched == self._balances
        assert self._tokens == sorted(set(self._tokens))
        assert int((await db.get(f"{name}/turns")).value) == len(self._tokens)
        sent = {item.key.decode(): item.value async for item in db.scan(prefix=f"{name}/sent/")}
        assert sent == {f"{name}/sent/{number}": b"1" for number in range(self._steps["transfer"])}
        stats = await self._receipts.stats()
        assert (stats.waiting, stats.claimed, stats.dead) == (0, 0, 0)


@pytest.mark.long
@pytest.mark.usefixtures("small_segments")
async def test_application_keeps_running_while_one_node_grows_to_a_sharded_cluster(tmp_path: Path) -> None:
    """A second application uses the embedded node's own client, from that node's last restart on."""
    skip_without_rocksdict()
    reader, applications = Reader(tmp_path), list[Application]()

    def start(db: aegis.Client, name: str) -> None:
        applications.append(Application(db, name))
        group.create_task(applications[-1].run())

    async def wait_progress() -> None:
        if not applications:  # it connects as soon as the first node has a port
            start(await stack.enter_async_context(aegis.connect(first_address, timeout=HUNG_SECONDS)), "remote")
        for application in applications:
            await application.wait_progress()

    first_address = reader.addresses["127.0.0.1:7480"]
    async with AsyncExitStack() as stack, asyncio.TaskGroup() as group:
        stack.push_async_callback(reader.close)
        await reader.follow("Start with one node")
        await reader.embedded.put("oldest", "kept", ttl=3600)
        oldest = await reader.embedded.get("oldest")

        await reader.follow("Grow to three nodes", wait_progress)
        await reader.follow("Move the data to disk", wait_progress)
        db = reader.embedded
        start(db, "embedded")
        await wait_progress()
        assert [node.role for node in await Cluster(db).nodes()] == ["voter"] * 3
        assert await db.shard_map() is None

        await reader.follow("Enable shards", wait_progress)
        assert (await Cluster(db).shards()).sharding.auto
        # On a fast machine, the applications would make a shard busy, and it would split once there are spare nodes.
        await Cluster(db).set_policy(busy_requests=BUSY_REQUESTS_MAX)

        await reader.follow("Grow to six nodes", wait_progress)
        overview = await Cluster(db).wait_at_rest(timeout=HUNG_SECONDS)
        names = [f"n{number}" for number in range(1, 7)]
        assert Counter(node for row in overview.shards for node in row.voters) == dict.fromkeys(names, 1)
        assert all((tmp_path / name / "store").is_dir() for name in ("data", *names[1:]))
        assert await db.get("oldest") == oldest
        assert 0 < await db.ttl("oldest") < 3600
        assert not reader.unread
        for application in applications:
            application.end()
