"""Opens every page with the fleet of `dev --sample`."""

from __future__ import annotations

import re
from collections.abc import Callable

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Page, expect

# Each route has a text that appears once its data is there.
PAGES = {
    "fleet": r"idle \d+ h",
    "fleet?view=map": "held and idle",
    "services": "B200",
    "service?name=erin/rerank": "Its grant was",
    "worker?name=gpu3": "fallen off the bus",
    "search?q=40052": "quarantined: in use by process",
    "allocation?name=llama-70b-1": "Requested by erin",
    "queue": "2 of 2",
    "history?worker=gpu4": "GPU hours",
    "cluster": "portwarden worker remove gpu5 --force",
}


@pytest.fixture(scope="module")
def link(serve: Callable[..., str]) -> str:
    return serve("dev", "--sample", "--nodes=1")


def check_accessibility(page: Page) -> None:
    # The console does not redraw a hidden page, so it cannot change during the check.
    page.evaluate("Object.defineProperty(document, 'hidden', { value: true, configurable: true })")
    results = Axe().run(page)
    page.evaluate("delete document.hidden")
    assert results.violations_count == 0, f"{page.url}: {results.generate_report()}"


@pytest.mark.parametrize(("colors", "width"), [("light", 1440), ("dark", 360)])
def test_every_page_is_accessible_and_fits(page: Page, link: str, colors: str, width: int) -> None:
    page.emulate_media(color_scheme=colors)
    page.set_viewport_size({"width": width, "height": 900})
    page.goto(link)
    for route, text in PAGES.items():
        page.goto(f"{link.partition('#')[0]}#/{route}")
        expect(page.locator("main")).to_contain_text(re.compile(text))
        check_accessibility(page)
        assert page.evaluate("document.documentElement.scrollWidth") <= width, route
    page.goto(f"{link.partition('#')[0]}#/worker?name=web1")
    page.get_by_role("button", name="Drain web1").click()
    check_accessibility(page)


def test_services_in_trouble_lead_to_their_causes(page: Page, link: str) -> None:
    page.goto(link)
    page.get_by_role("link", name="Cluster").click()
    rows = page.get_by_role("row")
    expect(rows.filter(has_text="erin/vision")).to_contain_text(re.compile("degraded.*B200"))
    expect(rows.filter(has_text="erin/translate")).to_contain_text(re.compile("stuck.*exited"))
    expect(rows.filter(has_text="erin/ocr")).to_be_hidden()

    page.get_by_role("link", name="erin/rerank").click()
    expect(page.locator(".tile", has_text="Restarts")).to_contain_text("exit 1")
    page.get_by_role("listitem").get_by_role("link", name="erin/rerank-").click()
    expect(page.locator("main")).to_contain_text("exit code 1")


def test_first_page_counts_the_services_in_trouble(page: Page, link: str) -> None:
    page.goto(link)
    troubled = page.locator(".tile", has_text="Services in trouble")
    expect(troubled.locator("strong")).to_have_text("3")
    troubled.click()
    expect(page.get_by_role("row").filter(has_text=re.compile("degraded|stuck"))).to_have_count(3)


def test_lost_worker_does_not_look_idle(page: Page, link: str) -> None:
    page.goto(link)
    card = page.get_by_role("article").filter(has_text="gpu5")
    expect(card).to_contain_text("Programs may still run")
    expect(card).to_contain_text("? / 40 GiB")
    expect(card.get_by_text("unavailable", exact=True)).to_have_count(2)
    assert "%" not in card.inner_text()
    assert "free" not in card.inner_text()


def test_numbers_of_gpus_add_up(page: Page, link: str) -> None:
    page.goto(link)
    tile = page.get_by_role("link").filter(has_text="Free GPUs")
    expect(tile).to_contain_text(re.compile(r"\d held.* \d+ unavailable"))
    # With "?", no GPU is known to be free, and the unknown ones are among the others.
    free, total, *others = map(int, re.findall(r"\d+", tile.inner_text().replace("?", "0")))
    assert free + sum(others) == total


def test_filters_are_in_the_url(page: Page, link: str) -> None:
    page.goto(link)
    page.get_by_label("Owner").select_option("dave")
    page.get_by_label("Show").select_option("With idle GPUs")
    page.reload()
    expect(page.get_by_role("article").get_by_role("heading")).to_have_text(["gpu4"])
    expect(page.get_by_label("Owner")).to_have_value("unix:dave")


def test_waiting_request_has_a_reason_and_can_be_stopped(page: Page, link: str) -> None:
    page.goto(link)
    page.get_by_role("link", name="Queue", exact=True).click()
    request = page.get_by_role("row").filter(has_text="diffusion-")
    expect(request).to_contain_text("quota")
    name = request.get_by_role("link").inner_text()
    request.get_by_role("button").click()
    page.get_by_role("dialog").get_by_role("button", name="Stop").click()
    expect(page.get_by_role("link", name=name, exact=True)).to_be_hidden()


def test_ambiguous_time_is_neither_read_nor_shown_silently(page: Page, link: str) -> None:
    session = page.context.new_cdp_session(page)
    session.send("Emulation.setTimezoneOverride", {"timezoneId": "Europe/Berlin"})
    page.goto(link)
    page.get_by_role("link", name="History", exact=True).click()
    page.get_by_label("Until").fill("2025-03-30T02:30")
    expect(page.locator("main")).to_contain_text("does not exist")
    page.get_by_label("Until").fill("2025-10-26T02:30")
    expect(page.locator("main")).to_contain_text("occurs twice")
    page.get_by_role("link", name="02:30 GMT+1").click()
    expect(page.locator("main")).to_contain_text("Oct 25, 03:30 to Oct 26, 02:30 GMT+1")
