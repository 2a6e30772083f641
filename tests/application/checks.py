"""The guarantees of docs/guarantees.md as checks of a run's history. Each yields a message for each violation."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from itertools import pairwise
from math import inf

import msgspec

from tests.application.application import ACCOUNTS, BRANCHES, EXPIRING, OPENING_BALANCE, Account
from tests.application.history import History

Check = Callable[[History], Iterator[str]]
CHECKS: list[Check] = []


def violations(history: History) -> list[str]:
    """Return the first violation that each check finds, after the check's name."""
    return [f"{each.__name__}: {message}" for each in CHECKS if (message := next(each(history), None))]


def check(function: Check) -> Check:
    CHECKS.append(function)
    return function


# --- writes and reads ---


@check
def calls_are_linearizable(history: History) -> Iterator[str]:
    """A read includes each write that had ended before it began, and a write follows all that was seen before it."""
    for subject, sightings in history.sightings.items():
        for earlier in sightings:
            for later in sightings:
                if earlier.ended < later.began and later.serial < earlier.serial + later.is_write:
                    yield f"{subject}: {later} follows {earlier}"


@check
def writes_are_applied_once(history: History) -> Iterator[str]:
    """No update is lost or repeated, and an error that means "no effect" is true."""
    for subject, sightings in history.sightings.items():
        serials, last = Counter(each.serial for each in sightings if each.is_write), sightings[-1].serial
        if repeated := [each for each in sightings if each.is_write and serials[each.serial] > 1]:
            yield f"{subject}: several writes have replaced the same state: {repeated}"
        if not 0 <= last - len(serials) <= history.unknown_writes[subject]:
            yield f"{subject} ends at {last} after {len(serials)} writes and {history.unknown_writes[subject]} unknown"


@check
def reads_return_written_values(history: History) -> Iterator[str]:
    for subject, sightings in history.sightings.items():
        written = {each.serial: each for each in sightings if each.is_write}
        for each in sightings:
            if (write := written.get(each.serial)) and (write.value != each.value or each.ended < write.began):
                yield f"{subject}: {each} doesn't match {write}"


@check
def versions_rise(history: History) -> Iterator[str]:
    """Each state of a key has one version, which is higher than those of its earlier states."""
    states = defaultdict(set)
    for subject, sightings in history.sightings.items():
        states[subject] = {(each.serial, each.version) for each in sightings if each.version is not None}
    for change in history.changes[b"accounts/"]:
        account = msgspec.json.decode(change.value, type=Account)
        states[f"account {account.number}"].add((account.serial, change.version))
    for subject, pairs in states.items():
        for earlier, later in pairwise(sorted(pairs)):
            if not (earlier[0] < later[0] and earlier[1] < later[1]):
                yield f"{subject} had the serials and versions {earlier} and {later}"


@check
def versions_stay_small(history: History) -> Iterator[str]:
    """Versions and fencing tokens grow with the writes, and not with the splits and merges."""
    versions = [item.version for item in history.final["keys"].values()] + [each.token for each in history.holders]
    if max(versions) > (commands := history.counts["commands sent"]):
        yield f"a version is {max(versions)} after {commands} commands"


# --- transactions, snapshots and indexes ---


@check
def transfers_are_atomic(history: History) -> Iterator[str]:
    """The ledger holds exactly the committed transfers, and they explain each balance."""
    if differences := history.final["ledger"].items() ^ history.transfers.items():
        yield f"the ledger and the committed transfers differ in {sorted(differences)}"
    balances = dict.fromkeys(range(ACCOUNTS), OPENING_BALANCE)
    for source, target, amount in history.transfers.values():
        balances[source] -= amount
        balances[target] += amount
    if balances != {number: account.balance for number, account in history.final["accounts"].items()}:
        yield f"the balances should be {balances}: {history.final['accounts']}"


@check
def views_are_consistent(history: History) -> Iterator[str]:
    """A snapshot or a transaction sees each transfer completely or not at all, also in the ledger and the indexes."""
    for view in history.views:
        accounts = view.accounts.values()
        if sum(each.balance for each in accounts) != ACCOUNTS * OPENING_BALANCE:
            yield f"the total has changed: {view}"
        if sum(each.serial for each in accounts) != 2 * view.transfers:
            yield f"the ledger doesn't match the accounts: {view}"
        if view.by_index != [each.number for each in sorted(accounts, key=lambda it: (it.branch, it.balance))]:
            yield f"the index doesn't match the accounts: {view}"
    for first, second in history.rereads:
        if first != second:
            yield f"a snapshot has changed from {first} to {second}"


@check
def cards_are_unique(history: History) -> Iterator[str]:
    for accounts in [*(view.accounts for view in history.views), history.final["accounts"]]:
        if len({each.card for each in accounts.values()}) < len(accounts):
            yield f"two accounts have one card: {accounts}"


@check
def lookups_find_the_matching_records(history: History) -> Iterator[str]:
    """A lookup returns only matching records, each once, and misses none that matches throughout the call."""
    for field, value, entries in history.lookups:
        numbers = sorted(entry.key for entry in entries)
        is_complete = numbers == [*range(value, ACCOUNTS, BRANCHES)] if field == "branch" else len(numbers) <= 1
        if not is_complete or any(getattr(entry.value, field) != value for entry in entries):
            yield f"{field} = {value} has found {entries}"
    if not (report := history.final["indexes"]) or report.stale:
        yield f"the indexes don't match the records: {report}"


# --- queues ---


@check
def jobs_take_effect_once(history: History) -> Iterator[str]:
    """Each committed transfer has one receipt, and no other job was delivered or remains."""
    if differences := history.final["receipts"].items() ^ dict.fromkeys(history.transfers, 1).items():
        yield f"the receipts and the committed transfers differ in {sorted(differences)}"
    if invented := history.deliveries.keys() - history.transfers.keys():
        yield f"the jobs {sorted(invented)} were delivered, but not committed"
    if (stats := history.final["queue"]).waiting or stats.claimed or stats.dead:
        yield f"the queue isn't empty: {stats}"


@check
def claims_are_exclusive(history: History) -> Iterator[str]:
    """Each attempt has one worker, and begins after the earlier claims have lapsed. A reply may arrive much later."""
    for job, deliveries in history.deliveries.items():
        free_at = history.enqueued_after[job] - 0.01
        for earlier, later in pairwise(sorted(deliveries)):
            free_at += earlier.lasts_seconds
            if later.attempt == earlier.attempt or later.received < free_at:
                yield f"job {job}: {later} overlaps {earlier}"


# --- locks, leases and watches ---


@check
def locks_are_exclusive(history: History) -> Iterator[str]:
    """One holder at a time trusts the lock, and its token is higher than those of all earlier holders."""
    for earlier, later in pairwise(sorted(history.holders)):
        if earlier.began != later.began and not (earlier.ended < later.began and earlier.token < later.token):
            yield f"{later} follows {earlier}"
    for earlier, later in pairwise(sorted(history.fenced_tokens)):
        if earlier[1] >= later[1]:
            yield f"the fenced writes had the serials and tokens {earlier} and {later}"


@check
def keys_end_with_their_lease_or_ttl(history: History) -> Iterator[str]:
    """Keys last while their lease is valid or their ttl runs. After a lease's block, all its keys are gone."""
    for read in history.expiry_reads:
        if read.found != read.expected:
            yield f"{read.when}, the keys were {read.found} instead of {read.expected}"
    if left := [key for key in history.final["keys"] if key.startswith((*EXPIRING, b"locks/"))]:
        yield f"the keys {left} remain"


@check
def watches_deliver_each_change_once(history: History) -> Iterator[str]:
    """Each change continues from the previous one of its key, and the changes lead to the final state."""
    for prefix, changes in history.changes.items():
        state, puts = {}, Counter(change.key for change in changes if change.kind == "put")
        for change in changes:
            if change.previous != state.get(change.key) or change.value == change.previous:
                yield f"{change} with the previous value {change.previous} follows {state.get(change.key)}"
            state[change.key] = change.value
        final = {key: item.value for key, item in history.final["keys"].items() if key.startswith(prefix)}
        if differences := final.items() ^ {(key, value) for key, value in state.items() if value is not None}:
            yield f"the final state and the watch differ in {sorted(differences)}"
        if wrong := [key for key in history.expiring_keys if key.startswith(prefix) and puts[key] != 1]:
            yield f"the puts of {wrong} weren't delivered once"


@check
def mirrors_follow_their_keys(history: History) -> Iterator[str]:
    for earlier, later in pairwise(history.mirrored):
        if any(number not in later or later[number].serial < each.serial for number, each in earlier.items()):
            yield f"the mirror went back from {earlier} to {later}"
    if history.mirrored[-1] != history.final["accounts"]:
        yield f"the mirror ends with {history.mirrored[-1]} instead of {history.final['accounts']}"


# --- objects ---


@check
def object_reads_include_earlier_calls(history: History) -> Iterator[str]:
    """A read includes what its client has written or read, and the updates that its level and theirs promise."""
    for read in [call for call in history.object_calls if call.seen is not None]:
        for call in [call for call in history.object_calls if call.ended < read.began]:
            is_own = call.who == read.who
            is_promised = call.level == "all" or (call.level == "quorum" and read.level != "one")
            if call.element and (is_own or is_promised) and call.element not in read.seen:
                yield f"{read} misses {call}"
            if call.seen and is_own and not call.seen <= read.seen:
                yield f"{read} has lost elements of {call}"


@check
def objects_converge(history: History) -> Iterator[str]:
    """All nodes end with the same objects, which include each acknowledged update once, and no refused one."""
    updates = [call for call in history.object_calls if call.seen is None]
    possible, certain = Counter(call.element for call in updates), Counter(c.element for c in updates if c.ended < inf)
    sets, counters = history.final["visitors"], history.final["visits"]
    if any(each != sets[0] for each in sets) or len({*counters}) > 1:
        yield f"the nodes differ: {sets}, {counters}"
    if not certain <= (found := Counter({**dict.fromkeys(sets[0], 1), None: counters[0]})) <= possible:
        yield f"updates are missing: {certain - found}, or invented: {found - possible}"
