"""Compares the statements of the console with the cluster, also right after a change."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from subprocess import check_call, check_output

import pytest
from nodes import BINARY, Cluster, running
from playwright.sync_api import Locator, Page, expect
from steps import (
    allocate,
    ask,
    confirm,
    post,
    register,
    release,
    start_service,
    tile,
    visit,
    waiting,
)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("cluster")
    with running(directory, 1, tls=True, serve_flags=["--worker-lost-after=4s"]) as cluster:
        yield cluster


def freeze_polls(page: Page) -> Callable[[], None]:
    """Stops the page's clock. The returned function advances it by less than any poll interval."""
    now = datetime.now(UTC)
    page.clock.set_fixed_time(now)
    return lambda: page.clock.set_fixed_time(now + timedelta(seconds=1))


def expect_refusal(dialog: Locator, verb: str, text: str) -> None:
    """Confirms an action that fails, and closes its dialog with the keyboard."""
    dialog.get_by_role("button", name=verb).click()
    expect(dialog.get_by_role("alert")).to_contain_text(text)
    expect(dialog.get_by_role("button", name="Cancel")).to_be_focused()
    dialog.page.keyboard.press("Enter")
    expect(dialog).to_be_hidden()
    expect(dialog.page.get_by_role("status")).to_be_empty()


def test_drain_names_the_servers_that_it_stops(page: Page, link: str, cluster: Cluster) -> None:
    register(cluster, "drained")
    start_service(page, cluster, "chat", "drained", 3)
    visit(page, link, "worker?name=drained")
    dialog = ask(page, "Drain", "drained")
    expect(dialog).to_contain_text(re.compile("are stopped here.* 3 servers of chat"))


def test_stop_promises_no_signal_without_a_run(page: Page, link: str, cluster: Cluster) -> None:
    register(cluster, "plain")
    allocate(cluster, "unsupervised", "plain", "--ports=1")
    visit(page, link, "allocation?name=unsupervised")
    dialog = ask(page, "Stop", "unsupervised")
    expect(dialog).to_contain_text("its owner or its scheduler must end it")
    expect(dialog).not_to_contain_text("SIGTERM")


def test_stop_of_an_ended_allocation_fails(page: Page, link: str, cluster: Cluster) -> None:
    register(cluster, "ended")
    allocate(cluster, "brief", "ended", "--ports=1")
    allocate(cluster, "brief-2", "ended", "--ports=1")
    visit(page, link, "allocation?name=brief")
    dialog = ask(page, "Stop", "brief")
    release(cluster, "brief")
    expect_refusal(dialog, "Stop", "brief has already ended")
    expect(page.get_by_role("heading", level=1)).to_be_focused()


def test_stop_of_a_departed_request_fails(page: Page, link: str, cluster: Cluster) -> None:
    register(cluster, "departed")
    allocate(cluster, "blocker", "departed", "--gpus=2")
    with waiting(cluster, "impatient", "--worker=departed", "--gpus=1"):
        visit(page, link, "queue")
        dialog = ask(page, "Stop", "impatient")
        cluster.run("stop", "impatient")
        expect_refusal(dialog, "Stop", "impatient no longer waits")


def test_stop_of_an_ended_array_fails(
    page: Page, link: str, cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    register(cluster, "arrays")
    allocate(cluster, "ahead", "arrays", "--gpus=2")
    flags = [*cluster.client_flags, "--worker=arrays", "--gpus=1", "--array=1-2"]
    name = check_output([BINARY, "submit", "sweep", *flags, "--", "true"], text=True).strip()
    visit(page, link, "queue")
    dialog = ask(page, "Stop array", name)
    check_call([BINARY, "stop", name, *cluster.client_flags])
    expect_refusal(dialog, "Stop array", f"No job of {name} runs")


def test_lift_of_an_ended_quarantine_fails(page: Page, link: str, cluster: Cluster) -> None:
    register(cluster, "cooled")
    cluster.run("worker", "quarantine", "cooled", "--gpu=0", "--gpu=1", "--reason=too hot")
    visit(page, link, "worker?name=cooled")
    dialog = ask(page, "Lift", "the quarantine of GPU 0")
    cluster.run("worker", "lift", "cooled", "--gpu=0")
    expect_refusal(dialog, "Lift", "has already ended")


def test_uncordoned_worker_stays_lost(page: Page, link: str, cluster: Cluster) -> None:
    cluster.start_agent("silent", "--address=silent.example", "--range=service=20000-20009")
    cluster.run("worker", "cordon", "silent")
    cluster.kill_agent("silent")
    visit(page, link, "worker?name=silent")
    expect(page.get_by_text("lost", exact=True)).to_be_visible()
    dialog = ask(page, "Uncordon", "silent")
    dialog.get_by_role("button", name="Uncordon").click()
    expect(page.get_by_role("status")).to_contain_text("silent is still lost")


def test_focus_stays_in_the_page_after_a_dialog(page: Page, link: str, cluster: Cluster) -> None:
    register(cluster, "focus")
    visit(page, link, "worker?name=focus")
    ask(page, "Cordon", "focus").press("Escape")
    cordon = page.get_by_role("button", name="Cordon focus", exact=True)
    expect(cordon).to_be_focused()
    confirm(page, "Cordon", "focus")
    expect(cordon).to_be_hidden()
    expect(page.get_by_role("heading", level=1)).to_be_focused()


def test_released_port_has_an_earlier_holder_at_once(
    page: Page, link: str, cluster: Cluster
) -> None:
    cluster.run("worker", "register", "recent", "--address=recent.example", "--range=a=31000-31009")
    allocate(cluster, "previous", "recent", "--port=31005")
    advance = freeze_polls(page)
    visit(page, link, "search?q=31005")
    nobody = page.get_by_text("The history has no earlier holder")
    expect(nobody).to_be_visible()

    release(cluster, "previous")
    expect(page.get_by_text("No current allocation matches")).to_be_visible()
    assert nobody.count() == 0
    advance()
    expect(page.get_by_role("row", name="previous")).to_contain_text("released by force")


def test_port_of_a_removed_worker_has_its_earlier_holder(
    page: Page, link: str, cluster: Cluster
) -> None:
    cluster.run("worker", "register", "sold", "--address=sold.example", "--range=a=32000-32009")
    allocate(cluster, "last-user", "sold", "--port=32005")
    release(cluster, "last-user")
    cluster.run("worker", "remove", "sold")
    for query in ["32005", "sold.example:32005"]:
        visit(page, link, f"search?q={query}")
        expect(page.get_by_text(f"“{query}”")).to_be_visible()
        expect(page.get_by_role("row", name="last-user")).to_be_visible()


def test_search_finds_an_address(page: Page, link: str, cluster: Cluster) -> None:
    for name, address in [("four", "127.0.0.1"), ("six", "fd00::6")]:
        cluster.run("worker", "register", name, f"--address={address}", "--range=a=33000-33009")
        allocate(cluster, f"on-{name}", name, "--port=33005")
    for query, names in {
        "127.0.0.1:33005": ["on-four"],
        "[fd00::6]:33005": ["on-six"],
        "http://127.0.0.1:33005/v1/models": ["on-four"],
        "six:33005": ["on-six"],
        "0.0.0.0:33005": ["on-four", "on-six"],
        "fd00::6": ["on-six"],
        "127.0.0.1:33006": [],
    }.items():
        visit(page, link, f"search?q={query}")
        expect(page.get_by_text(f"“{query}”")).to_be_visible()
        expect(page.get_by_role("link", name=re.compile("^on-"))).to_have_text(names)


def test_search_finds_a_service(page: Page, link: str, cluster: Cluster) -> None:
    register(cluster, "searched")
    start_service(page, cluster, "embed", "searched", 1)
    visit(page, link, "search?q=embed")
    page.get_by_role("link", name="embed", exact=True).click()
    expect(page.get_by_role("heading", name="Servers")).to_be_visible()


def test_search_finds_a_request_by_its_label(page: Page, link: str, cluster: Cluster) -> None:
    register(cluster, "labelled")
    allocate(cluster, "occupant", "labelled", "--gpus=2")
    with waiting(cluster, "tagged", "--worker=labelled", "--gpus=1", "--label=team=vision"):
        visit(page, link, "search?q=team=vision")
        expect(page.get_by_role("link", name="tagged")).to_be_visible()


def test_ports_of_a_server_are_separate(page: Page, link: str, cluster: Cluster) -> None:
    register(cluster, "two-ports")
    [server] = start_service(page, cluster, "rerank", "two-ports", 1)
    first, second = sorted(port["number"] for port in server["ports"])
    visit(page, link, "service?name=rerank")
    cell = page.locator("td[data-title=Ports]")
    expect(cell).to_have_text(re.compile(f"^{first}(\u2013|, ){second}$"))


def test_server_with_ranks_has_one_row(page: Page, link: str, cluster: Cluster) -> None:
    for worker in "rack1", "rack2":
        register(cluster, worker, "GB300")
    claim = {"nodes": 2, "gpus": {"count": 1, "exclusive": True, "models": ["GB300"]}}
    request = {"service": "large", "count": 1, "version": "v1", "claim": claim}
    first, second = post(page, cluster, "Allocator/Reconcile", request)["toStart"]

    visit(page, link, "service?name=large")
    expect(tile(page, "Ready")).to_contain_text(re.compile("0 of 1.*2 ranks each"))
    expect(page.locator("td[data-title=Name]")).to_have_text([first["name"]])
    expect(page.locator("td[data-title=Worker] a")).to_have_text(
        [first["worker"], second["worker"]]
    )

    page.get_by_role("link", name="rank 1", exact=True).click()
    expect(page.get_by_role("heading", level=1)).to_contain_text(second["name"])
    expect(page.get_by_role("link", name=first["name"])).to_be_visible()


def test_bar_of_a_server_names_its_service(page: Page, link: str, cluster: Cluster) -> None:
    register(cluster, "bars")
    start_service(page, cluster, "llm", "bars", 2)
    visit(page, link, "fleet?q=bars")
    expect(page.locator(".grants .grant")).to_have_text([re.compile(r"^llm \d$")] * 2)


def test_gpu_is_not_free_while_its_reservation_is_unknown(
    page: Page, link: str, cluster: Cluster
) -> None:
    register(cluster, "unread")
    page.route("**/*ListUsage", lambda route: route.abort())
    visit(page, link, "fleet?q=unread")
    expect(tile(page, "Free GPUs")).to_have_text("Free GPUs?of 2 · 2 unknown")
    page.unroute_all()
    expect(tile(page, "Free GPUs")).to_have_text("Free GPUs2of 2")


def test_released_gpu_is_never_free_if_it_is_reserved(
    page: Page, link: str, cluster: Cluster
) -> None:
    register(cluster, "contested")
    allocate(cluster, "leaves", "contested", "--gpus=1")
    allocate(cluster, "stays", "contested", "--gpus=1")
    with waiting(cluster, "pair", "--worker=contested", "--gpus=2"):
        visit(page, link, "queue")
        expect(page.get_by_role("link", name="pair")).to_be_visible()
        advance = freeze_polls(page)
        with page.expect_response("**/*ListUsage"):
            visit(page, link, "fleet?q=contested")

        release(cluster, "leaves")
        free = tile(page, "Free GPUs")
        expect(free).to_contain_text("1 held")
        assert free.text_content() == "Free GPUs?of 2 · 1 held · 1 unknown"
        advance()
        expect(free).to_have_text("Free GPUs0of 2 · 1 held · 1 reserved")


def test_timeline_shows_a_grant_of_this_moment(page: Page, link: str, cluster: Cluster) -> None:
    register(cluster, "fresh")
    allocate(cluster, "newest", "fresh", "--gpus=1")
    visit(page, link, "history?worker=fresh&span=90d")
    expect(page.locator(".bar")).to_have_count(1)
    page.locator(".track").first.scroll_into_view_if_needed()
    expect(page.locator(".bar")).to_be_in_viewport(ratio=0.9)
