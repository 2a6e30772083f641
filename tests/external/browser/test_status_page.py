"""The status page in a real browser, against real nodes."""

import re
import subprocess
import sys

import pytest
from playwright.sync_api import expect

from aegis_replication import sync
from aegis_replication.shard.catalog import Sharding
from tests.process import launch_node
from tests.support.waiting import until

MARKUP = "<img src=x onerror=alert(1)>"


def url(node):
    return f"http://{node.http_address}/ui"


def aegis(cluster, *words):
    command = [sys.executable, "-m", "aegis_replication.cli.main", *words, "--endpoints", cluster.endpoints]
    subprocess.run(command, check=True)


def row(page, node):
    return page.locator("#nodes tr", has=page.get_by_text(node, exact=True))


def test_page_shows_the_loss_and_return_of_a_leader(browser, page, start_cluster, screenshot):
    cluster = start_cluster(launcher=[sys.executable, launch_node.__file__], environment={"AEGIS_TEST_NODE": "calm"})
    old = cluster.nodes[cluster.wait_leader()]
    with sync.connect(cluster.url) as db:
        for number in range(50):
            db.put(f"key/{number}", "value")
    page.goto(url(next(node for node in cluster.nodes.values() if node is not old)))
    own_page = browser.new_page()
    own_page.goto(url(old))
    for each in (page, own_page):
        expect(each.locator("#verdict")).to_have_text("Healthy")
    expect(row(page, old.node)).to_contain_text("leader")
    expect(page.locator(".slot", has_text=re.compile(r"writes: (0\.|[1-9])")).first).to_be_attached()
    expect(page.locator(".slot", has_text=re.compile(r"p99: \d")).first).to_be_attached()
    screenshot("healthy")

    old.kill()

    expect(page.locator("#verdict")).to_have_text("Degraded")
    expect(row(page, old.node)).to_contain_text("unreachable")
    expect(row(page, cluster.wait_leader())).to_contain_text("leader")
    expect(page.locator("#problems code")).to_have_text(
        [f"aegis node start --name {old.node} --data DIR", f"aegis node remove {old.node}"]
    )
    expect(own_page.locator("#verdict")).to_have_text("Disconnected")
    expect(own_page.locator("#offline")).to_contain_text(f"{old.node}, which serves this page, doesn't answer")
    screenshot("degraded")

    old.start()

    for each in (page, own_page):
        expect(each.locator("#verdict")).to_have_text("Healthy")
        expect(each.locator("#problems")).to_be_hidden()
        expect(each.locator("#offline")).to_be_hidden()
        expect(each.locator("#shards")).to_be_hidden()
    own_page.close()


def test_shard_map_shows_splits_moves_and_keys_as_text(page, start_cluster, screenshot):
    slow_moves = {"AEGIS_RAFT__SNAPSHOT_BYTES_PER_SECOND": "1000"}
    cluster = start_cluster(sharding=Sharding("range", 1, auto_rebalance=False), environment=slow_moves)
    with sync.connect(cluster.url) as db:
        for key in "0abcde":
            db.put(key, bytes(500_000))
    page.goto(url(cluster.nodes["n2"]))
    expect(page.locator("#shard-map .mark")).to_have_count(3)

    aegis(cluster, "shard", "split", "2", "--at", MARKUP)

    expect(page.locator("#shard-summary")).to_contain_text("1 split and 0 merges so far")
    expect(page.locator("#shard-map .leader")).to_have_count(2)
    expect(page.locator("#shard-map").get_by_text(MARKUP, exact=True)).to_be_visible()
    expect(page.locator("img")).to_have_count(0)
    expect(page.locator("#shard-map tr", has_text="Requests/s").locator("td")).to_have_count(2)

    cluster.add("n4").start()
    expect(row(page, "n4").get_by_text("up", exact=True)).to_be_visible()
    aegis(cluster, "shard", "move", "3", "n1", "n4", "--no-wait")  # a split-off shard travels as a snapshot

    expect(page.locator("#verdict")).to_have_text("Rebalancing")
    expect(page.locator("#shard-map .arriving")).to_be_visible()
    expect(page.locator("#moves tr", has=page.locator("progress"))).to_contain_text("n1 → n4")
    expect(page.locator("#shard-map .reason").last).to_contain_text("an operator")
    screenshot("rebalancing")


def test_map_shows_16_shards_without_scrolling(page, start_cluster):
    cluster = start_cluster(sharding=Sharding("hash", 16))

    page.goto(url(cluster.nodes["n1"]))

    expect(page.locator("#shard-map .mark")).to_have_count(48)
    assert page.locator("#shard-map table").evaluate("map => map.offsetWidth <= map.parentElement.clientWidth")


@pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])
def test_cluster_with_users_asks_for_a_token(page, start_cluster, tls):
    cluster = start_cluster(tls=tls, options=["--tls-client-cert", "optional"] if tls else [])
    with sync.connect(cluster.url, tls=cluster.tls) as db:
        db.add_user("root", "admin")
        token = db.add_user("viewer", "read", prefix="public/")
        address = url(cluster.nodes["n1"]).replace("http", "https" if tls else "http")
        # `add_user` waits only briefly for a follower that lags.
        until("n1 has users", lambda: not page.request.get(address).ok)
        until("n1 knows the token", lambda: page.request.get(address, headers={"Authorization": f"Bearer {token}"}).ok)

        def sign_in(token):
            page.get_by_label("Token").fill(token)
            page.get_by_role("button", name="Sign in").click()

        response = page.goto(address)
        assert response.status == 401
        sign_in("x" * 40)
        expect(page.locator("#refusal")).to_have_text("This token is unknown or revoked.")
        expect(page.locator("main")).to_be_hidden()

        sign_in(token)
        expect(page.locator("#verdict")).to_have_text("Healthy")
        page.reload()
        expect(page.locator("#totals")).to_contain_text("3 of 3")

        db.remove_user("viewer")
        expect(page.locator("#sign-in")).to_be_visible()
        expect(page.locator("main")).to_be_hidden()
