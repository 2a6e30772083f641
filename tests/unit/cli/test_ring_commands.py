"""Tests of `aegis ring`: previews of placements, and errors for invalid arguments."""

import pytest

from aegis_replication.cli import exit_codes
from aegis_replication.cli.ring import render_bar
from aegis_replication.hash import ALGORITHMS, HashRing
from tests.support import variants


def test_plan_draws_a_bar_for_each_nodes_share(aegis):
    ran = aegis("ring", "plan", "n1", "n2", "n3")

    assert ran.code == exit_codes.OK, ran.err
    lines = ran.out.splitlines()
    assert [line.split()[0] for line in lines[1:4]] == ["n1", "n2", "n3"]
    assert all("█" in line and "|" in line for line in lines[1:4])
    assert lines[4].startswith("ring of 3 nodes: the fullest has 1.")


@pytest.mark.long
@pytest.mark.parametrize("algorithm", sorted(ALGORITHMS))
def test_plan_as_json_reports_shares_and_movement(aegis, algorithm):
    ran = aegis("ring", "plan", "--nodes", "3", "--add", "n4", "--algorithm", algorithm, "-o", "json")

    assert ran.code == exit_codes.OK, ran.err
    assert set(ran.json) == {
        "algorithm", "node_count", "exact", "sample_count", "max_over_mean", "min_over_mean",
        "coefficient_of_variation", "table_bytes", "shares", "movement",
    }  # fmt: skip
    assert set(ran.json["movement"]) == {"moved_fraction", "ideal_fraction", "exact", "sample_count", "moves"}
    assert set(ran.json["shares"][0]) == {"node", "share_fraction", "expected_fraction", "share_over_expected"}
    assert ran.json["movement"]["moved_fraction"] == pytest.approx(0.25, abs=0.1)
    assert ran.json["node_count"] == 4


@pytest.mark.long
def test_diff_and_plan_agree(aegis):
    one = aegis("ring", "diff", "--before", "n1,n2,n3", "--after", "n1,n2,n3,n4", "--replicas", "2", "-o", "json")
    other = aegis("ring", "plan", "n1", "n2", "n3", "--add", "n4", "--replicas", "2", "-o", "json")

    assert one.json["movement"] == other.json["movement"]


@variants.quick("bounded_load")
@pytest.mark.parametrize("algorithm", ["anchor", "bounded_load", "jump"])
def test_diff_reports_minimal_movement_for_order_dependent_algorithms(aegis, algorithm):
    ran = aegis("ring", "diff", "--before", "4", "--after", "5", "--algorithm", algorithm, "-o", "json")

    assert ran.json["movement"]["moved_fraction"] == pytest.approx(0.2, abs=0.1)


def test_lookup_matches_hash_ring(aegis):
    ring = HashRing(nodes=["n1", "n2", "n3"])

    ran = aegis("ring", "lookup", "user:1", "user:2", "-n", "3", "--replicas", "2", "-o", "json")

    assert [row["nodes"] for row in ran.json] == [ring.get_nodes(key, 2) for key in ("user:1", "user:2")]
    assert [row["position"] for row in ran.json] == [ring.key_position(key) for key in ("user:1", "user:2")]


def test_lookup_explains_placement_and_reports_unmet_constraints(aegis):
    ran = aegis("ring", "lookup", "k", "--nodes", "n1@zone=a,n2@zone=a", "--replicas", "2", "--spread", "zone", "--why")

    assert ran.code == exit_codes.OK
    assert "next point clockwise" in ran.out
    assert "wanted 2 distinct values of 'zone', found 1" in ran.err


def test_plan_parses_node_weights_and_labels(aegis):
    ran = aegis("ring", "plan", "n1", "n2@weight=3@zone=eu", "-o", "json")

    assert ran.json["shares"][1]["expected_fraction"] == pytest.approx(0.75)


@variants.quick(
    "words0-no nodes", "words2-n7", "words4-not a number", "words5-name=value", "words9-no keys", "words10-newest"
)
@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["plan"], "no nodes"),
        (["plan", "n1", "n1"], "already"),
        (["plan", "n1", "--remove", "n7"], "n7"),
        (["plan", "n1@weight=0"], "weight"),
        (["plan", "n1@weight=heavy"], "not a number"),
        (["plan", "n1@zone"], "name=value"),
        (["plan", "--nodes", "0"], "give 1 to"),
        (["plan", "n1", "--vnodes", "0"], "vnodes = 0"),
        (["plan", "n1", "--add", "n2", "--replicas", "0"], "replicas = 0"),
        (["lookup", "--nodes", "3"], "no keys"),
        (["diff", "--before", "n1,n2", "--after", "n2", "--algorithm", "jump"], "newest"),
    ],
)
def test_invalid_arguments_give_a_one_line_error(aegis, words, said):
    ran = aegis("ring", *words)

    assert ran.code != exit_codes.OK
    assert said in ran.err
    assert ran.err.count("\n") == 1
    assert "bug" not in ran.err


@pytest.mark.long
@pytest.mark.parametrize("command", ["plan", "diff", "lookup"])
def test_help_shows_examples(aegis, command):
    ran = aegis("ring", command, "--help")

    assert ran.code == exit_codes.OK
    assert f"aegis ring {command}" in ran.out.partition("Examples:")[2]


def test_bar_marks_the_expected_share():
    assert render_bar(1.0, 0.5, width=8) == "███|████"
    assert render_bar(0.25, 1.0, width=8) == "██     |"
    assert render_bar(0.0, 0.0, width=8) == "|"


@pytest.mark.long
def test_node_lists_tolerate_case_spacing_and_separator_variants(aegis):
    def shares(*words: str) -> list[tuple[str, float]]:
        ran = aegis("ring", "plan", *words, "-o", "json")
        return [(row["node"], row["expected_fraction"]) for row in ran.json["shares"]]

    assert shares("n1@Weight=3", "n2") == [("n1", 0.75), ("n2", 0.25)]
    assert shares("--nodes", "10.0.0.1; 10.0.0.2@weight = 3") == [("10.0.0.1", 0.25), ("10.0.0.2", 0.75)]
    assert len(shares("--nodes", "3.0")) == 3
    assert "2.5 nodes: give 1 to 10,000" in aegis("ring", "plan", "--nodes", "2.5").err


@pytest.mark.parametrize(
    ("lines", "commas"),
    [
        ("n1@zone=a\nn 2@zone=b\nn3", "n1@zone=a,n 2@zone=b,n3"),
        ("\ufeffn1\r\n\r\nn2,\r\n\ufeffn3\r", "n1,n2,n3"),
        ("n1\rn2\r\n  @weight=2\nn3", "n1,n2@weight=2,n3"),
        ("\ufeff3\r", "n1,n2,n3"),
    ],
)
def test_a_files_lines_are_the_same_nodes_as_a_list_with_commas(aegis, lines, commas):
    lookup = ("ring", "lookup", *"abcdef", "--vnodes", "4", "--replicas", "3", "--nodes")

    ran = aegis(*lookup, lines)

    assert ran.code == exit_codes.OK, ran.err
    assert ran == aegis(*lookup, commas)


def test_plan_takes_lines_in_place_of_repeated_arguments(aegis):
    plan = ("ring", "plan", "--vnodes", "4", "-o", "json")

    ran = aegis(*plan, "\ufeffa\r\nb\r\nc", "\r", "--add", "d\ne", "--remove", "a\r\nb\r")

    assert [share["node"] for share in ran.json["shares"]] == ["c", "d", "e"]
    assert aegis(*plan, "a", "").code != exit_codes.OK


@pytest.mark.parametrize("nodes", ["n1@weight=1,5", "n0,n1@zone=eu@weight=1,5,n2", "n1@weight=1,5@zone=eu;n2"])
def test_decimal_comma_in_a_list_of_nodes_is_refused(aegis, nodes):
    ran = aegis("ring", "plan", "--nodes", nodes)

    assert ran.code != exit_codes.OK
    assert "write weight=1.5" in ran.err


@pytest.mark.long
@pytest.mark.parametrize("nodes", ["1@weight=2,5", "n1@weight=2;5", "n1@weight=2\n5", "10.0.0.1@weight=2,10.0.0.2"])
def test_node_after_a_weight_may_begin_with_a_digit(aegis, nodes):
    assert aegis("ring", "plan", "--nodes", nodes, "-o", "json").json["node_count"] == 2
