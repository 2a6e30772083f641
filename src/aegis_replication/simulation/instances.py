"""The scenario "instances": clients call and delete instances, beside plain keys, while shards move and split.

The reference model has one object of the class for each key, which never moves and is never reloaded.
"""

from collections import defaultdict
from random import Random
from typing import Any, ClassVar, Final, Union

import msgspec

from aegis_replication._core.sharding.shard_machine import shard_state_of
from aegis_replication.config.classes import import_class
from aegis_replication.errors import InvariantBroken
from aegis_replication.simulation.checkers.model import Answer, SessionModel, entry_decoder, to_model_answer
from aegis_replication.simulation.checkers.transactions import Resharding, ShardModel, TransactionLedger
from aegis_replication.simulation.driver import Options
from aegis_replication.simulation.shards.cluster import ShardSubject
from aegis_replication.simulation.shards.scenario import ShardedRun
from aegis_replication.simulation.subject import UserSubject
from aegis_replication.simulation.workload import Ask, Client
from aegis_replication.state_machine._instances.classes import Instance
from aegis_replication.state_machine._instances.messages import (
    CallInstance,
    DeleteInstance,
    InstanceCommand,
    QueryInstance,
)
from aegis_replication.state_machine._instances.table import ResidencyLimits
from aegis_replication.state_machine._user.api import StateMachine, command, query
from aegis_replication.state_machine._user.instance_classes import ClassRunner, with_classes
from aegis_replication.state_machine._user.machine import UserMachine
from aegis_replication.state_machine.base import STAMP_LOGICAL_BITS, Failure, Machine
from aegis_replication.state_machine.commands import Command, Lift, encode_query

_CLIENT_COUNT: Final = 3
_DELETE_CHANCE: Final = 0.05


class InstanceLedger(TransactionLedger):
    """The instances of all shards, changed in the order in which entries are first applied."""

    def __init__(self, cls: type[StateMachine]) -> None:
        super().__init__()
        self.cls = cls
        self.objects: dict[bytes, UserMachine] = {}
        self._query_machine = UserMachine(cls())
        self._initial_state = list(self._query_machine.freeze())
        # For each key, a snapshot of the initial state and of the state after each command.
        self.state_histories: defaultdict[bytes, list[list[bytes]]] = defaultdict(lambda: [self._initial_state])

    def apply(self, command: InstanceCommand, now_ms: int) -> Answer:
        """Run a command, and return its result."""
        key = command.key
        if isinstance(command, DeleteInstance):
            self.state_histories[key].append(self._initial_state)
            return self.objects.pop(key, None) is not None
        target = self.objects.get(key) or UserMachine(self.cls())
        vars(target.machine).update(clock_ms=max(target.machine.clock_ms, now_ms), index=target.machine.index + 1)
        call: Any = msgspec.msgpack.decode(command.call, type=Union[(*target.handlers,)])
        result = target.handlers[type(call)](call)
        if key in self.objects or type(result) is not Failure:
            self.objects[key] = target
            self.state_histories[key].append(list(target.freeze()))
        return to_model_answer(result)

    def check_query(self, query: QueryInstance, answer: Answer, since: int) -> None:
        """Check that a query shows one of the instance's states from number `since` on."""
        for state in self.state_histories[query.key][since:]:
            self._query_machine.restore(state)
            if to_model_answer(self._query_machine.query(query.call)) == answer:
                return
        raise InvariantBroken(
            "queries show a state between call and return", f"{query!r:.200} was answered {answer!r:.200}"
        )


class InstanceModel(ShardModel):
    """The model of a shard that holds instances beside its keys."""

    promise: ClassVar[str] = (
        "an instance acts as one object (does a command depend on anything besides its state and arguments?)"
    )
    _ledger: InstanceLedger
    decoder = entry_decoder(Command | Lift | Resharding | InstanceCommand | None)

    def execute(self, body: Any) -> Answer:
        """Return the answer to a command that is to have its effect now."""
        if not isinstance(body, InstanceCommand):
            return super().execute(body)
        self._check_keys(body, [body.key])
        return self._ledger.apply(body, self._stamp >> STAMP_LOGICAL_BITS)


class Wallet(StateMachine):
    """The class of runs without a user's own. Its results reveal the clock, the index and the order of its dict."""

    pockets: dict[str, list[int]] = {}  # noqa: RUF012 - each object gets a copy
    total: int = 0

    @command
    def add(self, pocket: str, amount: int) -> tuple[int, int, int]:
        """Add to a pocket, and move the pocket to the end. A negative amount raises after these changes."""
        self.pockets[pocket] = [*self.pockets.pop(pocket, []), amount]
        self.total += amount
        if amount < 0:
            raise ValueError("negative amount")
        return self.total, self.index, self.clock_ms

    @query
    def contents(self) -> list[tuple[str, list[int]]]:
        """Return the pockets in order."""
        return list(self.pockets.items())


class InstanceSubject(ShardSubject):
    """A shard's machine with one class, and its model."""

    _ledger: InstanceLedger

    def __init__(self, ledger: InstanceLedger, residency: ResidencyLimits) -> None:
        super().__init__(ledger, _CLIENT_COUNT)
        self._residency = residency

    def make_machine(self, sessions_max: int, idle_ms: int) -> Machine:
        """Return a new machine for one replica."""
        machine = with_classes(super().make_machine(sessions_max, idle_ms), [self._ledger.cls])
        shard_state_of(machine).instances.residency = self._residency
        return machine

    def make_model(self, sessions_max: int, idle_ms: int) -> SessionModel:
        """Return the model of one shard."""
        return InstanceModel(self._ledger, sessions_max + _CLIENT_COUNT, idle_ms)


class InstanceRun(ShardedRun):
    """One seed with instances. Its size limits are tiny, so that instances keep entering and leaving memory."""

    def __init__(self, seed: int, options: Options) -> None:
        cls = Wallet if options.machine is None else import_class(options.machine)
        self._draw_request = UserSubject(cls).draw_request
        self._ledger, random = InstanceLedger(cls), Random(f"{seed}/instances")
        residency = ResidencyLimits(random.choice((0, 45, 1024)), random.choice((1, 2)), random.choice((20, 1024)))
        super().__init__(seed, options, InstanceSubject(self._ledger, residency))
        self._keys = [key + suffix for key in self.workload.keys for suffix in (b"", b"+")]
        # By the id of a query: the number of the instance's state when it was made.
        self._state_number_at_query: dict[int, int] = {}
        first = self.plan.clients + 1
        for index in range(first, first + _CLIENT_COUNT):
            timing: dict[str, Any] = {"pause_ms": self.plan.pause_ms, "timeout_ms": self.cluster.period_ms}
            self.cluster.add_client(index, self._choose_request, on_result=self._check_result, **timing)

    def _choose_request(self, client: Client, random: Random) -> Ask:
        """Return the next request of `client`."""
        name, key = self._ledger.cls.__name__, random.choice(self._keys)
        shard = (getattr(client, "map", None) or self.cluster.ranges).shard_for_key(key)
        request, is_query = self._draw_request(random)
        body: Any = (QueryInstance if is_query else CallInstance)(name, key, encode_query(request))
        if is_query:
            self._state_number_at_query[id(body)] = len(self._ledger.state_histories[key]) - 1
        elif random.random() < _DELETE_CHANCE:
            body = DeleteInstance(name, key)
        return Ask(shard.id, body, (), is_query, generation=shard.generation)

    def _check_result(self, asked: Ask, result: Any) -> None:
        """Check the result of a query. The shard's model checks those of commands."""
        if asked.is_query:
            self._ledger.check_query(asked.body, result, self._state_number_at_query.pop(id(asked.body)))

    def check(self) -> None:
        """Check also that each shard holds exactly the model's instances of its keys."""
        super().check()
        cluster, runner = self.cluster, ClassRunner(self._ledger.cls)
        for shard in cluster.shards:
            expected = {
                key: runner.encode_row(Instance(each.machine.clock_ms, vars(each.machine)))
                for key, each in self._ledger.objects.items()
                if cluster.group_of(key) == shard.id
            }
            state = shard_state_of(cluster.hosts[shard.voters[0]].replica(shard.id).machine)
            held = {
                key: runner.encode_row(found[0])
                for table in state.instances.tables.values()
                for key in table.rows.keys()  # noqa: SIM118 - a store is not a dict
                if (found := table.find(key))
            }
            if held != expected:
                detail = f"shard {shard.id} holds {held!r:.300}, expected {expected!r:.300}"
                raise InvariantBroken(InstanceModel.promise, detail)
