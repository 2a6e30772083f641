"""Tests of the rules that choose the catalog's voters. A node's name begins with that of its host."""

import re
from itertools import combinations
from random import Random

import pytest
from msgspec.structs import replace

from aegis_replication._core.consensus.changes import VOTERS_MAX, Demote, Promote, apply_change
from aegis_replication._core.consensus.configuration import Configuration, Intervention
from aegis_replication._core.sharding.catalog_voters import (
    VoterChoice,
    describe_exposure,
    is_vote_needed,
    next_replacement_step,
)
from aegis_replication._core.sharding.node_reports import NodeReports
from aegis_replication.shard import Site
from aegis_replication.shard.catalog import Catalog, CatalogNode, Placement
from aegis_replication.shard.map import Shard
from aegis_replication.shard.reports import Report

RESTORED = (Intervention("restored", "a1", 0, 1, 1, ""),)


class View:
    """What a manager knows. Lists of nodes are names with spaces between them."""

    def __init__(self, voters, learners="", *, shard="a1 b1 c1", lost="", leaving="", sites=None):
        self.members = Configuration(tuple(sorted(voters.split())), learners=tuple(sorted(learners.split())))
        self.reports, nodes = NodeReports(300, 0), {}
        for node in sorted(self.members.members):
            site = sites[node] if sites else Site(node[0])
            nodes[node] = CatalogNode(0, site, "leaving" if node in leaving.split() else "up", node in lost.split())
            if not nodes[node].is_lost:
                self.reports.add(node, Report(0, 1, {}))
        holders = tuple(shard.split())
        placement = Placement(Shard(2, voters=holders), holders, settled_version=1, settled_voters=holders)
        self.catalog = Catalog(1, nodes=nodes, placements={2: placement})
        self.choice = VoterChoice()

    @property
    def voters(self):
        return " ".join(self.members.voters)

    @property
    def notes(self):
        return list(describe_exposure(self.catalog, self.members, self.reports))

    def arrive(self, nodes=None):
        """Record the sites of `nodes`, or of all nodes."""
        known = {node: row for node, row in self.catalog.nodes.items() if node not in (nodes or node).split()}
        self.choice.on_revision(replace(self.catalog, nodes=known), self.catalog, self.members)

    def next_step(self, leader="b1"):
        step = next_replacement_step(self.catalog, self.members, self.reports)
        return step or self.choice.next_step(self.catalog, self.members, self.reports, leader)

    def settle(self, leader="b1"):
        """Take the manager's steps for many periods, and return the voters."""
        for _ in range(30):
            self.reports.age_ms += self.reports.period_ms
            if step := self.next_step(leader):
                self.members = apply_change(self.members, step)
        assert step is None
        return self.voters


def sites_of(hosts):
    return [Site() if host == "?" else Site(host) for host in hosts]


# --- joining ---


@pytest.mark.parametrize(
    ("host", "voters", "is_needed"),
    [
        ("c", "aaabb", True),
        ("c", "aaabbc", True),
        ("b", "aaaaab", True),
        ("b", "aaabb", False),
        ("a", "aaabc", False),
        ("c", "aabbc", False),
        ("a", "aaaaa", False),
        ("f", "abcde", False),
        ("b", "abc??", True),
        ("f", "abcd?", False),
        ("f", "abc???", True),
        ("f", "abc????", False),
        ("c", "aaaabb?", True),
        ("b", "a" * VOTERS_MAX, False),
    ],
)
def test_node_needs_a_vote_only_if_another_host_may_have_half_of_the_voters(host, voters, is_needed):
    assert is_vote_needed(Site(host), sites_of(voters)) is is_needed


def test_node_needs_a_vote_if_another_zone_has_half_of_the_voters():
    voters = [Site(host, zone) for host, zone in zip("abcde", "xxxyy", strict=True)]

    assert [is_vote_needed(Site("f", zone), voters) for zone in "xyz"] == [False, False, True]


# --- the choice after nodes have arrived ---


@pytest.mark.parametrize(
    ("voters", "chosen"),
    [
        ("a1 a2 a3 a4 a5 b1 b2 c1 c2", "a1 a2 a3 b1 b2 c1 c2"),
        ("a1 a2 a3 a4 a5 b1 b2 c1", "a1 a2 b1 b2 c1"),
        ("a1 a2 a3 b1 b2 b3 c1 c2 c3", "a1 a2 a3 b1 b2 b3 c1 c2 c3"),
        ("a1 a2 a3 a4 a5 b1 b2", "a1 a2 a3 a4 a5 b1 b2"),
        ("a1 a2 a3 b1 c1", "a1 a2 a3 b1 c1"),
    ],
)
def test_choice_demotes_the_fewest_voters_that_help_and_keeps_five(voters, chosen):
    view = View(voters)

    view.arrive()

    assert view.settle() == chosen


def test_choice_keeps_the_leader_and_the_new_node():
    view = View("a1 a2 a3 b1 b2 c1")

    view.arrive("a2")

    assert view.settle(leader="a3") == "a2 a3 b1 b2 c1"


def test_choice_demotes_no_new_voter_even_if_the_host_stays_crowded():
    view = View("a1 a2 a3 b1 b2 c1")

    view.arrive("a2 a3")

    assert view.settle(leader="a1") == "a1 a2 a3 b1 b2 c1"


def test_arrival_of_a_learner_changes_no_voters():
    view = View("a1 a2 a3 b1 b2 c1", "d1")

    view.arrive("d1")

    assert view.settle() == "a1 a2 a3 b1 b2 c1"


def test_return_of_a_lost_voter_changes_no_voters():
    view = View("a1 a2 a3 b1 b2 c1")
    view.arrive()
    lost = replace(view.catalog, nodes=view.catalog.nodes | {"c1": CatalogNode(site=Site("c"), is_lost=True)})

    view.choice.next_step(lost, view.members, view.reports, "b1")

    assert view.settle() == "a1 a2 a3 b1 b2 c1"


def test_new_voter_is_not_demoted_before_its_client_can_see_it():
    view = View("a1 a2 a3 b1 b2 c1")
    view.reports.age_ms = 10_000

    view.arrive()

    assert view.next_step() is None


def test_choice_waits_for_a_node_that_is_still_catching_up():
    view = View("a1 a2 a3 b1 c1", "b2")
    view.members = replace(view.members, promotions={"b2": ""})
    view.arrive("b2")
    view.settle()

    view.members = apply_change(view.members, Promote("b2"))

    assert view.settle() == "a1 a2 b1 b2 c1"


def test_choice_waits_for_a_silent_voter():
    view = View("a1 a2 a3 b1 b2 c1")
    report = view.reports.reports.pop("c1")
    view.arrive()
    assert view.settle() == "a1 a2 a3 b1 b2 c1"

    view.reports.add("c1", report)

    assert view.settle() == "a1 a2 b1 b2 c1"


def test_voters_stay_unless_voters_arrive_or_leave():
    view = View("a1 a2 a3 b1 b2 c1", "c2")

    view.choice.on_revision(view.catalog, replace(view.catalog, moves=1), view.members)

    assert view.settle() == "a1 a2 a3 b1 b2 c1"


def test_choice_is_made_only_once():
    view = View("a1 a2 a3 b1 b2 c1")
    view.arrive()
    view.settle()

    view.members = apply_change(view.members, Promote("a3"))

    assert view.settle() == "a1 a2 a3 b1 b2 c1"


@pytest.mark.parametrize(
    ("interventions", "arrivals", "chosen"),
    [(RESTORED, None, "a1 a2 a3 b1 b2 c1 c2"), ((), None, "a1 a2 a3 b1 b2"), (RESTORED, "c1 c2", "a1 a2 a3 b1 b2")],
)
def test_choice_promotes_only_the_learners_that_a_restore_has_just_made(interventions, arrivals, chosen):
    view = View("a1 a2 a3 b1 b2", "c1 c2")
    view.members = replace(view.members, founders=tuple(view.catalog.nodes), interventions=interventions)

    view.arrive(arrivals)

    assert view.settle() == chosen


# --- replacement ---


@pytest.mark.parametrize("why", ["lost", "leaving"])
def test_voter_is_replaced_by_the_learner_that_spreads_best(why):
    view = View("a1 a2 b1 b2 c1", "a3 b3 c2", **{why: "c1"})

    assert view.settle() == "a1 a2 b1 b2 c2"


@pytest.mark.parametrize("voters", ["a1 a2 b1 b2 c1", "a1 a2 a3 b1 b2 b3 c1 c2 c3"])
@pytest.mark.parametrize("host", "abc")
def test_catalog_is_still_spread_when_a_lost_host_returns(voters, host):
    nodes = [host + number for host in "abc" for number in "123"]
    learners = " ".join(node for node in nodes if node not in voters)
    view = View(voters, learners, lost=" ".join(node for node in nodes if node[0] == host))

    hosts = [node[0] for node in view.settle().split()]

    assert all(2 * hosts.count(each) < len(hosts) for each in "abc")


def test_last_voter_of_a_host_is_replaced_elsewhere_if_it_leaves():
    assert View("a1 a2 b1 b2 c1", "a3", leaving="c1").settle() == "a1 a2 a3 b1 b2"


def test_learner_may_crowd_its_host_only_if_one_more_failure_would_end_the_majority():
    assert View("a1 a2 b1 b2 c1", "b3", lost="a1").settle() == "a1 a2 b1 b2 c1"
    assert View("a1 a2 b1 b2 c1", "b3", lost="a1 a2").settle() == "a2 b1 b2 b3 c1"


@pytest.mark.parametrize("leaving", ["b1 c1 d1 e1", "a1 b1 c1 d1 e1"])
def test_voters_that_leave_together_are_all_replaced(leaving):
    view = View("a1 b1 c1 d1 e1", "f1 g1 h1 i1 j1", leaving=leaving)

    voters = view.settle().split()

    assert len(voters) == 5
    assert set(voters).isdisjoint(leaving.split())


def test_sole_remaining_voter_gets_no_second_unless_a_third_can_follow():
    assert View("a1 b1 c1", "d1", leaving="b1 c1").next_step() is None
    assert View("a1 b1 c1", "d1 e1", leaving="b1 c1").next_step() == Promote("d1")


def test_removal_of_a_learner_leaves_a_sole_voter_alone():
    view = View("a1", "b1 c1")
    view.catalog.nodes["d1"] = CatalogNode(site=Site("d"), is_removed=True)

    assert view.settle() == "a1"


@pytest.mark.parametrize(
    ("count", "promotions"), [(VOTERS_MAX, {}), (VOTERS_MAX + 2, {}), (VOTERS_MAX - 1, {"z1": ""})]
)
def test_replacement_makes_room_before_it_promotes_beyond_the_limit(count, promotions):
    voters = [f"{'abc'[number % 3]}{number}" for number in range(count)]
    view = View(" ".join(voters), "d1 e1 z1", leaving=" ".join(voters[3:]))
    view.members = replace(view.members, promotions=promotions)

    assert view.settle() == "a0 b1 c2 d1 e1"


def test_lost_voter_of_the_most_crowded_host_is_demoted_first():
    assert View("a1 b1 b2 c1 d1 e1", lost="a1 b2").next_step() == Demote("b2")


def test_removal_of_a_node_promotes_no_learner_that_would_crowd_its_host():
    view = View("a1 b1 c1", "a2")
    view.catalog.nodes["a3"] = CatalogNode(site=Site("a"), is_removed=True)

    assert view.settle() == "a1 b1 c1"


# --- the note ---


@pytest.mark.parametrize(
    ("view", "commands"),
    [
        (View("a1 a2 b1 c1"), "`aegis node demote a2`"),
        (View("a1 a2 b1 c1", "b2"), "`aegis node promote b2`"),
        (View("a1 a2 a3 b1 c1", "a4 b2"), "`aegis node promote b2`, then `aegis node demote a3`"),
        (View("a1 a2 b1 c1 d1", "e1", lost="d1"), "`aegis node promote e1`, then `aegis node demote d1`"),
    ],
)
def test_note_names_the_host_and_the_commands(view, commands):
    assert view.notes == [f"the shards would survive the loss of host a, but the catalog wouldn't: run {commands}"]


def test_note_first_advises_starting_the_node_that_five_voters_need():
    [note] = View("a1 a2 b1 b2 c1", "a3", lost="b2").notes

    assert ": first start or decommission b2; to keep only 3 voters instead, run `aegis node demote a2`" in note


def test_note_names_no_command_if_the_needed_learner_is_silent():
    view = View("a1 a2 b1", "c1")
    del view.reports.reports["c1"]

    assert view.notes[0].endswith("start the nodes that are down, or add nodes elsewhere")


@pytest.mark.parametrize("shard", ["a1 a2 b1", "a1 a2 a3"])
def test_there_is_no_note_about_a_loss_that_a_shard_would_not_survive(shard):
    assert View("a1 a2 a3 b1 b2", shard=shard).notes == []


def random_view(random):
    """Return up to 12 nodes with any voters, of which some are lost. A host may even be in several zones."""
    nodes = [f"n{number}" for number in range(random.randint(3, 12))]
    sites = {node: Site(random.choice("abcde"), random.choice(["", "x", "y", "z"])) for node in nodes}
    if random.random() < 0.7:
        zones = {site.host: site.zone for site in sites.values()}
        sites = {node: Site(site.host, zones[site.host]) for node, site in sites.items()}
    voters, shard = random.sample(nodes, random.randint(1, len(nodes))), random.sample(nodes, random.choice([1, 3, 3]))
    lost = [node for node in nodes if node not in shard and random.random() < 0.1]
    learners = " ".join(node for node in nodes if node not in voters)
    return View(" ".join(voters), learners, shard=" ".join(shard), lost=" ".join(lost), sites=sites)


def is_exposed(view):
    """Return whether some host or zone takes the catalog's majority with it, but not the shard's."""
    rows = view.catalog.nodes
    for label in "host", "zone":
        for failed in {getattr(row.site, label) for row in rows.values()}:
            left = {node for node, row in rows.items() if getattr(row.site, label) != failed and not row.is_lost}
            shard_survives, catalog_survives = (
                any(combinations(left.intersection(voters), len(voters) // 2 + 1))
                for voters in (view.catalog.shards[0].voters, view.members.voters)
            )
            if shard_survives and not catalog_survives:
                return True
    return False


def test_commands_of_the_note_mend_any_catalog_for_good():
    for seed in range(400):
        view = random_view(Random(seed))
        assert bool(view.notes) == is_exposed(view), f"seed {seed}"
        if not view.notes:
            continue

        for verb, node in re.findall(r"`aegis node (\w+) (\w+)`", view.notes[0]):
            view.members = apply_change(view.members, {"promote": Promote, "demote": Demote}[verb](node))

        assert not is_exposed(view), f"seed {seed}"
        assert view.voters == view.settle(), f"seed {seed}"
