"""Uses the console with three nodes that have TLS: changes, actions, hostile text and failures."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from subprocess import CalledProcessError, Popen, call, check_call, check_output

import pytest
from nodes import BINARY, Cluster
from playwright.sync_api import Page, Route, expect
from steps import allocate, confirm, post, register, visit, waiting

HOSTILE = "<img src=x onerror=alert(1)></div><script>alert(1)</script>"
STAND_IN = Path(__file__).parents[2] / "src/worker/probes/stand_in.c"


def test_keyboard_finds_a_port_and_its_earlier_holder(
    page: Page, link: str, cluster: Cluster
) -> None:
    register(cluster, "search")
    allocate(cluster, "first", "search", "--port=40052")
    cluster.run("release", "first", "--force", "--reason=moved")
    visit(page, link, "fleet")
    allocate(cluster, "second", "search", "--port=http=40052", "--gpus=1")
    expect(page.get_by_role("link", name="second")).to_be_visible()

    page.keyboard.type("/40052")
    expect(page.get_by_role("row").filter(has_text="first")).to_contain_text("released by force")
    assert page.url.endswith("#/search?q=40052")
    page.get_by_role("link", name="second").press("Enter")
    expect(page.get_by_role("heading", name="second")).to_be_focused()
    address = page.get_by_role("link", name="search.example:40052")
    expect(address).to_have_attribute("href", "http://search.example:40052/")

    cluster.run("release", "second", "--force", "--reason=no longer needed")
    expect(page.get_by_text("no longer needed")).to_be_visible()
    expect(address).to_be_hidden()

    visit(page, link, "search?q=first")
    page.get_by_role("link", name="Look for the name first in the history").click()
    expect(page.get_by_role("row").filter(has_text="first")).to_contain_text("released by force")


def test_ranks_of_a_job_are_one_row(page: Page, link: str, cluster: Cluster) -> None:
    register(cluster, "left")
    register(cluster, "right")
    allocate(cluster, "ddp", "left", "--gpus=2", "--ports=1", "--label=portwarden/rank=0")
    allocate(cluster, "ddp.rank1", "right", "--gpus=2", "--label=portwarden/rank=1")
    # Without the label, this is an unrelated allocation.
    allocate(cluster, "ddp.rank2", "right", "--ports=1")
    visit(page, link, "search?q=ddp")
    rows = page.get_by_role("row").filter(has_text="ddp")
    expect(rows).to_contain_text(["ddp (2 machines)", "ddp.rank2"])
    expect(rows).to_have_count(2)
    expect(rows.first.get_by_role("link")).to_contain_text(["ddp", "left", "right"])

    page.get_by_role("link", name="ddp", exact=True).click()
    page.get_by_role("link", name="ddp.rank1").click()
    expect(page.get_by_role("heading", name="ddp.rank1")).to_be_visible()


def test_foreign_process_is_named(page: Page, link: str, cluster: Cluster, tmp_path: Path) -> None:
    library = tmp_path / "nvml.so"
    check_call(["cc", "-shared", "-fPIC", "-o", library, STAND_IN, "-ldl"])
    process = f"900 {os.getpid()} 900 100"
    gpus = f"gpu GPU-a 8192 {process}\ngpu GPU-b 8192 {process}\n"
    (tmp_path / "nvml.so.gpus").write_text(gpus)
    flags = ["--address=shared.example", "--range=service=20000-20009"]
    with ExitStack() as stack:
        holder = stack.enter_context(Popen(["sleep", "1000"]))
        stack.callback(holder.terminate)
        cluster.start_agent("shared", *flags, f"--nvidia-library={library}")
        remove = ["worker", "remove", "shared", "--force", "--yes", "--reason=done"]
        stack.callback(cluster.run, *remove)
        stack.callback(cluster.kill_agent, "shared")
        visit(page, link, "worker?name=shared")
        expect(page.get_by_text("in foreign use: granted last")).to_have_count(2)
        token = cluster.run("allocate", "victim", "--worker=shared", "--gpus=1")["token"]
        cluster.run("confirm", "victim", f"--token={token}", f"--pid={holder.pid}")
        visit(page, link, "allocation?name=victim")
        expect(page.get_by_text("foreign: ")).to_contain_text(f"(pid {os.getpid()})")
        visit(page, link, "cluster")
        expect(page.get_by_text("uses GPU 0 of worker shared")).to_be_visible()


def test_narrow_bars_show_how_their_names_differ(page: Page, link: str, cluster: Cluster) -> None:
    register(cluster, "narrow")
    for name in ["alice/llm-1", "alice/llm-2", "alice/llm-10", "bob/eval"]:
        allocate(cluster, name, "narrow", "--gpu=0", "--gpu-memory=4GiB")
    visit(page, link, "worker?name=narrow")
    bars = page.locator(".grants .grant")
    expect(bars).to_have_text(["llm-1", "llm-2", "llm-10", "eval"])
    # These parts stay visible if a bar is too narrow for the whole name.
    expect(bars.locator(".shortened > :last-child")).to_have_text(["1", "2", "10", "eval"])


def test_unlisted_instance_can_be_stopped(page: Page, link: str, cluster: Cluster) -> None:
    register(cluster, "unlisted")
    allocate(cluster, "draining", "unlisted", "--ports=1")
    cluster.unlist("draining")
    visit(page, link, "allocation?name=draining")
    expect(page.get_by_text("Left service discovery")).to_be_visible()
    confirm(page, "Stop", "draining")
    assert cluster.run("get", "draining")["stop"]["cause"] == "REQUESTED"


def test_unhealthy_server_shows_its_age(page: Page, link: str, cluster: Cluster) -> None:
    register(cluster, "health")
    allocate(cluster, "broken", "health", "--ports=1")
    visit(page, link, "worker?name=health")

    request = {"name": "broken", "token": cluster.run("get", "broken")["token"]}
    post(page, cluster, "Allocator/SetHealth", {**request, "unhealthy": True, "reason": HOSTILE})

    expect(page.get_by_role("row", name="broken")).to_contain_text("unhealthy for ")
    visit(page, link, "allocation?name=broken")
    expect(page.locator(".notice", has_text="Unhealthy for ")).to_contain_text(HOSTILE)


def test_array_is_stopped_with_the_jobs_outside_the_queue(
    page: Page, link: str, cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    register(cluster, "arrays")
    flags = [*cluster.client_flags, "--worker=arrays", "--gpus=2", "--array=1-5%3"]
    submit = [BINARY, "submit", "sweep", *flags, "--", "sleep", "60"]
    name = check_output(submit, text=True).strip()
    visit(page, link, "queue")
    confirm(page, "Stop array", name)
    assert call([BINARY, "logs", name, "--follow"], timeout=50) == 143
    assert [job["state"] for job in cluster.run("jobs")] == ["stopped"] * 5


def test_actions_need_a_confirmation(page: Page, link: str, cluster: Cluster) -> None:
    register(cluster, "actions")
    allocate(cluster, "job", "actions", "--ports=1")
    cluster.run("worker", "quarantine", "actions", "--gpu=0", "--reason=too hot")
    cluster.run("worker", "quarantine", "actions", "--port=40009", "--reason=stray")
    visit(page, link, "allocation?name=job")
    page.get_by_role("button", name="Stop job").click()
    page.keyboard.press("Escape")
    page.get_by_role("button", name="Stop job").click()
    page.get_by_label("Reason").fill("driver update")
    assert not cluster.run("get", "job").get("stop")
    page.keyboard.press("Enter")
    expect(page.get_by_text("stopping", exact=True)).to_be_visible()
    assert cluster.run("get", "job")["stop"]["reason"] == "driver update"

    visit(page, link, "worker?name=actions")
    for verb, phase in [("Cordon", "CORDONED"), ("Drain", "DRAINING"), ("Uncordon", "READY")]:
        confirm(page, verb, "actions")
        assert cluster.run("worker", "get", "actions")["phase"] == phase
        expect(page.get_by_text(phase.lower(), exact=True)).to_be_visible()
    confirm(page, "Lift", "the quarantine of GPU 0")
    confirm(page, "Lift", "the quarantine of port 40009")
    expect(page.get_by_role("heading", name="Quarantines")).to_be_hidden()
    allocate(cluster, "lifted", "actions", "--gpu=0", "--port=40009")


def test_ordinary_unix_account_is_shown_as_a_user(
    page: Page, cluster: Cluster, serve: Callable[..., str]
) -> None:
    def as_alice(route: Route) -> None:
        status = route.fetch().json()
        route.fulfill(json={**status, "caller": "unix:alice", "callerRole": "scheduler"})

    page.route("**/*Status", as_alice)
    visit(page, serve("ui", "--port=0", *cluster.client_flags), "fleet")
    expect(page.get_by_text("alice (user)")).to_be_visible()
    page.unroute_all(behavior="ignoreErrors")


def test_problem_has_the_advice_of_the_node(page: Page, link: str) -> None:
    subject = {"worker": "gpu9"}
    details = {"kind": 9999, "subject": subject, "text": "it is new", "advice": "Run `this`."}

    def with_problems(route: Route) -> None:
        route.fulfill(json={**route.fetch().json(), "problemDetails": [details]})

    page.route("**/*Status", with_problems)
    visit(page, link, "cluster")
    problem = page.locator(".problems li")
    expect(problem).to_have_text("it is newRun this. Show")
    expect(problem.get_by_role("link")).to_have_attribute("href", "#/worker?name=gpu9")
    page.unroute_all(behavior="ignoreErrors")


def test_reader_gets_no_actions(page: Page, cluster: Cluster, serve: Callable[..., str]) -> None:
    register(cluster, "roles")
    allocate(cluster, "foreign", "roles", "--ports=1")
    token = cluster.directory / "reader.token"
    cluster.run("token", "create", "visitor", "--role=reader", f"--file={token}")
    flags = [flag for flag in cluster.client_flags if not flag.startswith("--token-file")]
    link = serve("ui", "--port=0", *flags, f"--token-file={token}")
    for route, text in [
        ("worker?name=roles", "roles.example"),
        ("allocation?name=foreign", "Life"),
    ]:
        visit(page, link, route)
        expect(page.get_by_text("visitor (reader)")).to_be_visible()
        expect(page.get_by_text(text, exact=True).first).to_be_visible()
        assert page.get_by_role("button").count() == 0

    cluster.run("token", "revoke", "visitor")
    expect(page.get_by_role("alert")).to_contain_text("was revoked")


def test_gpu_that_is_reserved_for_a_waiting_request_is_not_free(
    page: Page, link: str, cluster: Cluster
) -> None:
    register(cluster, "reserving")
    allocate(cluster, "half", "reserving", "--gpus=1")
    with waiting(cluster, "both", "--worker=reserving", "--gpus=2"):
        visit(page, link, "worker?name=reserving")
        expect(page.get_by_text("reserved for both")).to_be_visible()
        visit(page, link, "fleet?q=reserving")
        expect(page.get_by_text("of 2 · 1 held · 1 reserved")).to_be_visible()


def test_hostile_text_stays_text(page: Page, link: str, cluster: Cluster) -> None:
    register(cluster, "hostile", model=HOSTILE)
    allocate(cluster, "victim", "hostile", "--gpu=1")
    cluster.run("stop", "victim", "--wait=0s", f"--reason={HOSTILE}")
    cluster.run("worker", "quarantine", "hostile", "--gpu=0", f"--reason={HOSTILE}")
    for route in [
        "fleet",
        "worker?name=hostile",
        "allocation?name=victim",
        "search?q=hostile",
        "cluster",
        f"search?q={HOSTILE}",
        f"worker?name={HOSTILE}",
    ]:
        visit(page, link, "queue")
        expect(page.get_by_role("heading", name="Queue")).to_be_visible()
        visit(page, link, route)
        expect(page.locator("main")).to_contain_text(HOSTILE)
        assert page.locator("main img, main script").count() == 0
    # The policy would also stop a mistake in the pages.
    with pytest.raises(Exception, match="TrustedHTML"):
        page.evaluate("text => { document.body.innerHTML = text }", HOSTILE)


def test_console_follows_a_new_leader_and_shows_a_lost_cluster(
    page: Page, link: str, cluster: Cluster
) -> None:
    register(cluster, "failover")
    # The console uses its first endpoint, so it loses the leader and its own node together.
    for _ in range(10):
        # If the transfer takes too long, an election follows, which another node can win.
        with suppress(CalledProcessError):
            cluster.run("member", "transfer-leader", "1")
            break
    else:
        pytest.fail("node 1 does not become the leader")
    visit(page, link, "worker?name=failover")
    cluster.kill(1)
    allocate(cluster, "after-the-kill", "failover", "--ports=1", "--timeout=90s")
    expect(page.get_by_role("link", name="after-the-kill")).to_be_visible()
    visit(page, link, "cluster")
    expect(page.get_by_role("row").filter(has_text="unreachable")).to_have_count(1)
    expect(page.locator(".problems p").filter(has_text="member remove 1")).to_be_visible()

    cluster.kill(2)
    expect(page.get_by_role("alert")).to_contain_text("No connection to the cluster")
    expect(page.get_by_text("Offline", exact=True)).to_be_visible()

    cluster.start(1)
    cluster.start(2)
    allocate(cluster, "after-the-outage", "failover", "--ports=1", "--timeout=90s")
    visit(page, link, "worker?name=failover")
    expect(page.get_by_role("link", name="after-the-outage")).to_be_visible()
    expect(page.get_by_text("Live", exact=True)).to_be_visible()
