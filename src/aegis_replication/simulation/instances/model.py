"""The reference model of instances: one object of the class for each key, which never moves and is never reloaded."""

from collections import defaultdict
from typing import Any, ClassVar, Union

import msgspec

from aegis_replication.errors import InvariantBroken
from aegis_replication.simulation.checkers.model import Answer, entry_decoder, to_model_answer
from aegis_replication.simulation.checkers.transactions import Resharding, ShardModel, TransactionLedger
from aegis_replication.state_machine._instances.messages import DeleteInstance, InstanceCommand, QueryInstance
from aegis_replication.state_machine._user.api import StateMachine
from aegis_replication.state_machine._user.machine import UserMachine
from aegis_replication.state_machine.base import STAMP_LOGICAL_BITS, Failure
from aegis_replication.state_machine.commands import Command, Lift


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
