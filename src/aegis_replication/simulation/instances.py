"""The scenarios with a replicated class, and the faults of its leaders.

In "instances", clients call and delete instances, beside plain keys, while shards move and split. In "effects", one
object is the group's machine.
"""

from collections import defaultdict
from random import Random
from typing import Any, ClassVar, Final

from aegis_replication._classes.api import StateMachine, command, query
from aegis_replication._core.sharding.shard_machine import shard_state_of
from aegis_replication._keys.instances.messages import (
    CallInstance,
    DeleteInstance,
    Effect,
    EffectPart,
    QueryInstance,
)
from aegis_replication._keys.instances.table import ResidencyLimits
from aegis_replication.config.classes import import_class
from aegis_replication.errors import InvariantBroken
from aegis_replication.simulation.checkers.class_runs import ABSENT, EFFECTS_PROMISE, State
from aegis_replication.simulation.checkers.classes import StagedEffect, require_stored
from aegis_replication.simulation.checkers.model import Answer, SessionModel, entry_decoder
from aegis_replication.simulation.checkers.transactions import Resharding, ShardModel, TransactionLedger
from aegis_replication.simulation.driver import Options
from aegis_replication.simulation.faults import effects
from aegis_replication.simulation.replication import ReplicationRun
from aegis_replication.simulation.shards.cluster import ShardSubject
from aegis_replication.simulation.shards.scenario import ShardedRun
from aegis_replication.simulation.subject import UserSubject
from aegis_replication.simulation.workload import Ask, Client
from aegis_replication.state_machine.base import Machine
from aegis_replication.state_machine.commands import Command, Lift, encode_query

_CLIENT_COUNT: Final = 3
_DELETE_CHANCE: Final = 0.05


class InstanceLedger(TransactionLedger):
    """The instances of all shards, changed in the order in which entries are first applied."""

    def __init__(self, subject: UserSubject) -> None:
        super().__init__()
        self.subject, self.runner = subject, subject.make_runner()
        # For each key, the initial state and the state after each command.
        self.state_histories: defaultdict[bytes, list[State]] = defaultdict(lambda: [ABSENT])

    def apply(self, command: Effect | DeleteInstance) -> Answer:
        """Apply an effect or a deletion, and return its result."""
        history = self.state_histories[command.key]
        if isinstance(command, DeleteInstance):
            history.append(ABSENT)
            return history[-2] != ABSENT
        state, answer = self.runner.after_effect(history[-1], command)
        history.append(state)
        return answer

    def check_query(self, query: QueryInstance, answer: Answer, since: int) -> None:
        """Check that a query shows one of the instance's states from number `since` on."""
        if all(self.runner.answer(state, query.call) != answer for state in self.state_histories[query.key][since:]):
            raise InvariantBroken(
                "queries show a state between call and return", f"{query!r:.200} was answered {answer!r:.200}"
            )


class InstanceModel(ShardModel):
    """The model of a shard that holds instances beside its keys."""

    promise: ClassVar[str] = EFFECTS_PROMISE
    _ledger: InstanceLedger
    decoder = entry_decoder(Command | Lift | Resharding | DeleteInstance | Effect | EffectPart | None)

    def __init__(self, ledger: TransactionLedger, sessions_max: int, idle_ms: int) -> None:
        super().__init__(ledger, sessions_max, idle_ms)
        self._staged_effect = StagedEffect()

    def execute(self, body: Any) -> Answer:
        """Return the answer to a command that is to have its effect now."""
        if isinstance(body, EffectPart) and (body := self._staged_effect.add(body)) is None:
            return None
        if not isinstance(body, Effect | DeleteInstance):
            return super().execute(body)
        self._check_keys(body, [body.key])
        return self._ledger.apply(body)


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
        machine, runner = super().make_machine(sessions_max, idle_ms), self._ledger.subject.make_runner()
        instances = shard_state_of(machine).instances
        instances.classes, instances.residency = {runner.kind: runner}, self._residency
        return machine

    def make_model(self, sessions_max: int, idle_ms: int) -> SessionModel:
        """Return the model of one shard."""
        return InstanceModel(self._ledger, sessions_max + _CLIENT_COUNT, idle_ms)


class InstanceRun(ShardedRun):
    """One seed with instances. Its size limits are tiny, so that instances keep entering and leaving memory."""

    counted = (*ShardedRun.counted, *effects.FAULT_COUNTERS)

    def __init__(self, seed: int, options: Options) -> None:
        cls = Wallet if options.machine is None else import_class(options.machine)
        self._ledger, random = InstanceLedger(UserSubject(cls)), Random(f"{seed}/instances")
        residency = ResidencyLimits(random.choice((0, 15, 1024)), random.choice((1, 2)), random.choice((20, 1024)))
        super().__init__(seed, options, InstanceSubject(self._ledger, residency))
        self._keys = [key + suffix for key in self.workload.keys for suffix in (b"", b"+")]
        # By the id of a query: the number of the instance's state when it was made.
        self._state_number_at_query: dict[int, int] = {}
        first = self.plan.clients + 1
        for index in range(first, first + _CLIENT_COUNT):
            timing: dict[str, Any] = {"pause_ms": self.plan.pause_ms, "timeout_ms": self.cluster.period_ms}
            self.cluster.add_client(index, self._choose_request, on_result=self._check_result, **timing)

    def inject_faults(self) -> None:
        """Run the faults of ShardedRun, and those of effects."""
        (faults := effects.EffectFaults(self.cluster, self.cluster.clock.random("effects"))).begin()
        super().inject_faults()
        faults.stop()

    def _choose_request(self, client: Client, random: Random) -> Ask:
        """Return the next request of `client`."""
        name, key = self._ledger.runner.kind, random.choice(self._keys)
        shard = (getattr(client, "map", None) or self.cluster.ranges).shard_for_key(key)
        request, is_query = self._ledger.subject.draw_request(random)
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
        cluster, name = self.cluster, self._ledger.runner.kind
        states = {key: history[-1] for key, history in self._ledger.state_histories.items() if history[-1] != ABSENT}
        for shard in cluster.shards:
            expected = sorted(key for key in states if cluster.group_of(key) == shard.id)
            table = shard_state_of(cluster.hosts[shard.voters[0]].replica(shard.id).machine).instances.tables.get(name)
            if (held := [] if table is None else list(table.rows.keys())) != expected:
                raise InvariantBroken(EFFECTS_PROMISE, f"shard {shard.id} holds {held!r:.300}, not {expected!r:.300}")
            if table is not None:
                for key in held:
                    require_stored(table, key, states[key])


class EffectRun(ReplicationRun):
    """One seed in which a Wallet is the machine of each group."""

    counted = (*ReplicationRun.counted, *effects.FAULT_COUNTERS)

    def __init__(self, seed: int, options: Options) -> None:
        super().__init__(seed, options, None if options.machine else UserSubject(Wallet))

    def start(self) -> None:
        """Start the clients once all members are known. An older node that came later would be refused."""
        hosts = self.cluster.hosts

        def are_known() -> bool:
            replicas = [each for host in hosts.values() if host.is_up for each in host.groups.replicas.values()]
            return bool(replicas) and all(len(each.raft.configuration.incarnations) == len(hosts) for each in replicas)

        self.cluster.wait_until(are_known, "record of all members")
        super().start()

    def inject_faults(self) -> None:
        """Run the faults of ReplicationRun, and those of effects."""
        (faults := effects.EffectFaults(self.cluster, self.cluster.clock.random("effects"))).begin()
        super().inject_faults()
        faults.stop()
