"""A unique value that passes from record to record, and the rivals that must always find it taken."""

import asyncio
from random import Random
from typing import Any

import aegis_replication as aegis
from aegis_replication.state_machine.index_commands import MARKED, has_seal, state_of, status_keys_of
from tests.index_versions.callers import World, read
from tests.index_versions.versions import BY_EMAIL, PREFIX, Instance, Member

KEYS = range(100, 140)  # so many that most moves mark a key that no rival knows to be marked
RIVAL_KEY = 140  # no caller has these keys, or the values below
OWNER, FORMER_OWNER = Member("moving", "m", None), Member(None, "m", None)
MOVES, RIVALS = 8, 3
STATUS_KEY = status_keys_of(PREFIX.encode(), b"unique email:str")[0]


class Mover:
    """Moves one address atomically, so that exactly one record has it at any time."""

    def __init__(self, world: World, random: Random) -> None:
        self._world, self._random, self._owner = world, random, KEYS[0]

    async def start(self) -> None:
        """Give the address its first owner."""
        instance = self._world.instances[0]
        await instance.users.put(self._owner, instance.version.view_of(OWNER))
        self._world.table.set(self._owner, OWNER)

    async def contest(self) -> None:
        """Move the address a few times. If its index is built, rivals look it up and try to take it meanwhile."""
        world, began = self._world, self._world.built.moment()
        writer = self._random.choice(world.instances)
        rivals = [each for each in world.instances if BY_EMAIL in each.version.indexes]
        if not rivals or BY_EMAIL not in world.built:
            await self._move(writer, 1)
            return
        if (status := await writer.db.get(STATUS_KEY)) and state_of(status.value) == MARKED and has_seal(status.value):
            world.note("mover", "contests that began at a seal with marks")

        async def challenge(instance: Instance) -> None:
            while not moves.done() and BY_EMAIL in world.built.since(began):
                call, result, expected = await self._challenge(instance)
                if BY_EMAIL in world.built.since(began):
                    assert result == expected, f"the moving address: {instance}, {call} gave {result}, not {expected}"
                    world.note(instance, f"rivals' {call}")

        async with asyncio.TaskGroup() as tasks:
            moves = tasks.create_task(self._move(writer, MOVES))
            for instance in self._random.choices(rivals, k=RIVALS):
                tasks.create_task(challenge(instance))
        if BY_EMAIL not in world.built.since(began):  # a dropped index may have accepted a rival
            await writer.users.delete(RIVAL_KEY)

    async def _move(self, instance: Instance, times: int) -> None:
        """Pass the address on through `instance`. Its former owner is removed, or stays without an address."""
        world, random = self._world, self._random
        is_raw = world.has_raw_writes and random.random() < 0.5
        route = "raw" if is_raw else "indexed" if BY_EMAIL in instance.version.indexes else "without the index"
        for _ in range(times):
            target = random.choice([key for key in KEYS if key != self._owner])
            records = {self._owner: random.choice([FORMER_OWNER, None, None]), target: OWNER}
            await (instance.commit_raw if is_raw else instance.transact)(records)
            for key, record in records.items():
                world.table.set(key, record)
            self._owner = target
            world.note(instance, f"moves ({route})", target)

    async def _challenge(self, instance: Instance) -> tuple[str, object, object]:
        """Make a random call on the address. Return its name, its result, and the only correct result."""
        record = instance.version.view_of(OWNER)
        method = self._random.choice(["put", "put", "find", "find_one", "count"])
        scope = self._random.choice(["live", "live", "transaction", *["snapshot"] * (method != "put")])

        async def call(users: Any) -> object:
            if method == "put":
                await users.put(RIVAL_KEY, record)
                return "accepted"
            found = await read(users, method, {"email": OWNER.email}, reverse=False, size=1)
            return found if method == "count" else [value for _, value in found]

        try:
            if scope == "live":
                result = await call(instance.users)
            elif scope == "transaction":
                result = await instance.db.transact(lambda tx: call(instance.users.within(tx)))
            else:
                async with instance.db.snapshot(prefix=PREFIX) as view:
                    result = await call(instance.users.within(view))
        except (aegis.UniqueViolation, aegis.IndexNotReady) as error:
            result = type(error)
        return f"{method} ({scope})", result, {"put": aegis.UniqueViolation, "count": 1}.get(method, [record])
