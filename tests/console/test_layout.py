"""Opens every page with long names, in the windows of a phone and of laptops."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from nodes import Cluster, running
from playwright.sync_api import Page, expect
from steps import allocate, ask, release, start_service, visit, waiting

# The last width is the smallest one at which a table has columns.
WIDTHS = [390, 1280, 1040]

# Returns the texts that leave the window or their own box, unless an ancestor cuts them off.
FIND_OVERFLOWS = """() => {
  const found = [];
  const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  const range = document.createRange();
  while (walker.nextNode()) {
    range.selectNode(walker.currentNode);
    let { right } = range.getBoundingClientRect();
    for (let box = walker.currentNode.parentElement; box; box = box.parentElement) {
      const edge = box.getBoundingClientRect().right;
      if (getComputedStyle(box).overflowX === "hidden") right = Math.min(right, edge);
      const isFrame = box.matches("td, .tile, .card, .panel, .map > a, dialog, html");
      if (isFrame && right > edge + 1) found.push(walker.currentNode.data);
    }
  }
  return [...new Set(found)];
}"""


@dataclass
class Names:
    worker: str
    range: str
    model: str
    owner: str
    job: str
    service: str
    version: str
    reason: str


REAL = Names(
    worker="ip-10-120-33-201.eu-central-1.compute.internal",
    range="inference_servers_behind_the_internal_load_balancer",
    model="NVIDIA RTX PRO 6000 Blackwell Server Edition",
    owner="ci-deployer.inference-platform.eu-central-1",
    job="maximiliane.schwarzenberger/finetune_llama_3_1_70b_instruct_lora_r64_lr2e-5",
    service="meta-llama/Llama-3.1-405B-Instruct-FP8",
    version="9fceb02d0ae598e95dc970b74767f19372d61af8",
    reason="https://tickets.example.com/browse/INFRA-20871?focusedCommentId=1839201",
)
# The test appends up to two characters to the names of workers and jobs.
LONGEST = Names(
    worker="w" * 251,
    range="r" * 63,
    model="M" * 128,
    owner="o" * 63,
    job="j" * 251,
    service="s" * 128,
    version="v" * 128,
    reason="R" * 256,
)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with running(tmp_path, 1, tls=True) as cluster:
        yield cluster


def act_as(cluster: Cluster, owner: str) -> None:
    token = cluster.directory / "owner.token"
    cluster.run("token", "create", owner, "--role=admin", f"--file={token}")
    cluster.token_file.write_text(token.read_text().strip())


def add_fleet(cluster: Cluster, names: Names) -> None:
    """Registers two workers, with allocations of each kind, quarantines and a history."""
    worker, job = names.worker, names.job
    for name, address in [(worker, worker[:63]), (f"{worker}-2", "2001:db8:85a3::8a2e:370:7334")]:
        flags = [f"--address={address}", f"--range={names.range}=29200-29299"]
        flags += [f"--label=example.com/commit={names.version}"]
        flags += [f"--gpu=memory=96GiB,model={names.model}"] * 4
        cluster.run("worker", "register", name, *flags)

    ports = [f"--port={names.range}=29290", f"--label=commit={names.version}"]
    allocate(cluster, f"{job}-0", worker, "--gpu=0", *ports)
    release(cluster, f"{job}-0")
    allocate(cluster, job, worker, "--gpu=0", "--time=48h", *ports)
    allocate(cluster, f"{job}-1", worker, "--ports=3")
    cluster.run("stop", f"{job}-1", "--wait=0s", f"--reason={names.reason}")
    for target in ["--gpu=3", "--port=29299"]:
        cluster.run("worker", "quarantine", worker, target, f"--reason={names.reason}")
    limits = ["--gpus=1000", "--gpu-memory=10TiB", "--ports=10000", "--cpus=1024", "--memory=10TiB"]
    cluster.run("quota", "set", names.owner, *limits)


def check_widths(page: Page) -> None:
    for width in WIDTHS:
        page.set_viewport_size({"width": width, "height": 900})
        assert page.evaluate(FIND_OVERFLOWS) == [], (width, page.url)
        assert page.evaluate("document.documentElement.scrollWidth") <= width, page.url


@pytest.mark.parametrize("names", [REAL, LONGEST], ids=["real", "longest"])
def test_every_page_fits(
    page: Page, cluster: Cluster, serve: Callable[..., str], names: Names
) -> None:
    worker, job, service = names.worker, names.job, names.service
    act_as(cluster, names.owner)
    add_fleet(cluster, names)
    link = serve("ui", "--port=0", *cluster.client_flags)

    with waiting(cluster, f"{job}-2", f"--worker={worker}", "--gpu=0"):
        # Each route has a text that appears once its data is there.
        for route, text in {
            "queue": f"{job}-2",
            "fleet": names.range,
            "fleet?view=map": "held and idle",
            "services": names.version,
            f"service?name={service}": f"version {names.version}",
            "search": "Time left",
            f"search?q={worker}": names.model,
            f"search?q={service}": "Up to date",
            f"search?q={job}": "Waiting requests",
            "search?q=29290": "released by force",
            f"allocation?name={job}": "Addresses",
            f"allocation?name={job}-0": "released by force",
            f"allocation?name={job}-1": names.reason,
            f"allocation?name={job}-2": "in the queue",
            "history": "GPU hours",
            "cluster": names.reason,
            f"worker?name={worker}": "Quarantines",
        }.items():
            # The call also replaces the grants that have expired, because nobody collects them.
            start_service(page, cluster, service, worker, 3, names.version)
            visit(page, link, route)
            page.reload()
            expect(page.locator("main")).to_contain_text(text)
            check_widths(page)

    dialog = ask(page, "Drain", worker)
    check_widths(page)
    dialog.get_by_role("button", name="Drain").click()
    expect(page.get_by_role("status")).to_contain_text(worker)
    check_widths(page)
