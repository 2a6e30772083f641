"""Effects in a log: stale ones, staged ones, those of clients, and those after logged calls."""

import pytest
from msgspec.structs import replace

from aegis_replication._classes.api import call
from aegis_replication._core.sharding.shard_machine import Split
from aegis_replication._keys.instances.messages import (
    CALL_AFTER_SWITCH,
    STALE_EFFECT,
    CallInstance,
    DeleteInstance,
    SoleEffectPart,
)
from aegis_replication._keys.instances.table import ResidencyLimits
from aegis_replication.errors import IncompatibleVersion, InvalidCommand
from aegis_replication.state_machine.commands import encode_command
from tests.support.instance_lab import Account, EffectLab, EffectNode, Lab, Notes, apply_command, in_parts, message

SESSION = b"s" * 16


def test_effect_applies_only_to_the_state_that_its_command_ran_on():
    lab = EffectLab(Account)
    lab.apply(first := lab.effect(b"k", Account.deposit, 1))
    second, rival = (lab.effect(b"k", Account.deposit, amount) for amount in (2, 30))
    lab.apply(second)
    before = lab.freeze()

    assert [lab.apply(each) for each in (first, second, rival)] == [STALE_EFFECT] * 3
    assert (lab.freeze(), lab.query(b"k", Account.total)) == (before, 3)


def test_effect_on_a_deleted_instance_leaves_no_trace():
    lab = EffectLab(Account)
    lab.call(b"k", Account.deposit)
    effect = lab.effect(b"k", Account.deposit)
    lab.apply(DeleteInstance("Account", b"k"))

    assert lab.apply(effect) == STALE_EFFECT
    assert lab.freeze() == EffectLab().freeze()


def test_call_in_an_entry_of_effects_is_refused():
    assert EffectLab(Account).apply(message(CallInstance, b"k", Account.deposit)) == CALL_AFTER_SWITCH
    assert apply_command(EffectNode(Account).machine, call(Account.deposit)) == CALL_AFTER_SWITCH


def test_check_refuses_effects_from_clients():
    lab, node = EffectLab(Account), EffectNode(Account)
    effect, sole = lab.effect(b"k", Account.deposit), node.effect(Account.deposit)

    for machine, commands in (
        (lab.machine, [effect, *in_parts(effect)]),
        (node.machine, [sole, *in_parts(sole, SoleEffectPart)]),
    ):
        for command in commands:
            with pytest.raises(InvalidCommand, match="only a leader logs an effect"):
                machine.check(encode_command(b"", 0, 0, command))


def test_effect_of_another_state_machine_raises_incompatible_version():
    with pytest.raises(IncompatibleVersion, match="a command of Account: start this node with that state machine"):
        apply_command(EffectNode(Notes).machine, EffectNode(Account).effect(Account.deposit))


# --- effects in parts ---


def test_staged_effect_applies_once_although_snapshots_divide_its_parts():
    lab, node = EffectLab(Account), EffectNode(Account)
    parts, sole_parts = (
        in_parts(lab.effect(b"k", Account.deposit, 5)),
        in_parts(node.effect(Account.deposit, 5), SoleEffectPart),
    )

    for part, sole_part in zip(parts, sole_parts, strict=True):
        assert lab.query(b"k", Account.total) == node.ask(Account.total) == 0
        lab.apply(part)
        apply_command(node.machine, sole_part)
        lab, node = EffectLab(Account, pieces=lab.freeze()), node.restarted()

    assert lab.query(b"k", Account.total) == node.ask(Account.total) == 5
    assert lab.apply(parts[-1]) == apply_command(node.machine, sole_parts[-1]) == STALE_EFFECT


def test_first_part_of_an_effect_replaces_the_parts_of_an_abandoned_one():
    lab = EffectLab(Account)
    abandoned, completed = (in_parts(lab.effect(b"k", Account.deposit, amount)) for amount in (1, 2000))

    for part in (*abandoned[:2], *completed):
        lab.apply(part)

    assert lab.query(b"k", Account.total) == 2000


def test_split_refuses_the_effect_whose_parts_it_divides():
    lab = EffectLab(Account)
    first, *others = in_parts(lab.effect(b"moved", Account.deposit))

    results = [lab.apply(each) for each in (first, Split("range", b"a"), *others)]

    assert (results[2:], lab.instances.counts()) == ([STALE_EFFECT] * 2, {})


# --- after logged calls ---


def test_offline_recovery_keeps_the_effects_after_deferred_calls_and_the_retry_of_a_stale_one():
    live, offline = EffectLab(Account), EffectLab()
    offline.instances.old_data.defers_commands = True
    for lab in (live, offline):
        apply_command(lab.machine, None, session=(SESSION, 0, 0))
        apply_command(lab.machine, message(CallInstance, b"k", Account.deposit, 1), entry_format=Lab.entry_format)

    for sequence, amount in enumerate((20, 300), 1):
        effect = live.effect(b"k", Account.deposit, amount)
        for lab in (live, offline):
            for attempt in (replace(effect, base=99), effect, effect):
                apply_command(lab.machine, attempt, session=(SESSION, sequence, 0))

    recovered = EffectLab(Account, pieces=EffectLab(pieces=offline.freeze()).freeze())
    assert recovered.query(b"k", Account.total) == 321
    assert list(recovered.instances.freeze()) == list(live.instances.freeze())


def test_first_effect_makes_replicas_equal_whose_logged_calls_have_stored_different_bytes():
    labs = [Lab(Account), Lab(type("Account", (Account,), {"__annotations__": {"limit": int}, "limit": 1}))]
    for lab in labs:
        lab.call(b"k", Account.deposit)
    leader, follower = (EffectLab(Account, pieces=lab.freeze()) for lab in labs)

    effect = leader.effect(b"k", Account.deposit)
    for lab in (leader, follower):
        lab.apply(effect)

    assert leader.machine.digest() == follower.machine.digest()
    assert follower.query(b"k", Account.total) == 2


def test_restart_does_not_change_the_row_of_an_instance_with_an_added_attribute():
    limits = ResidencyLimits(small_bytes=0, active_max=1)
    older = EffectLab(Account, residency=limits)
    older.call(b"old", Account.deposit)
    newer = type("Account", (Account,), {"__annotations__": {"age": int}, "age": 1})
    steady = EffectLab(newer, residency=limits, pieces=older.freeze())
    steady.call(b"new", Account.deposit)
    restarted = EffectLab(newer, residency=limits, pieces=steady.freeze())

    for lab in (steady, restarted):
        lab.call(b"old", Account.deposit)

    assert steady.freeze() == restarted.freeze()
