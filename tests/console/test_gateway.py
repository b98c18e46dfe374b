"""Attacks the server of `portwarden ui` as another user, or another web page, would."""

from __future__ import annotations

import json
from contextlib import closing
from http.client import HTTPConnection
from urllib.parse import urlsplit

from playwright.sync_api import Page, expect

STATUS = "/portwarden.v1.Cluster/Status"
REQUEST_MAX_BYTES = 1 << 20


def post(link: str, path: str, body: str = "{}", **headers: str) -> tuple[int, dict[str, str]]:
    """Sends a request with the secret, unless `headers` replace it. Returns status and body."""
    url = urlsplit(link)
    secret = url.fragment.removeprefix("secret=")
    connection = HTTPConnection(url.netloc, timeout=90)
    connection.request("POST", path, body, {"Authorization": f"Bearer {secret}", **headers})
    response = connection.getresponse()
    return response.status, json.load(response)


def test_only_the_secret_gives_the_identity_of_the_caller(link: str) -> None:
    code, status = post(link, STATUS)
    assert (code, status["callerRole"]) == (200, "admin")
    secret = link.partition("=")[2]
    for wrong in ["", "Bearer ", f"Bearer {secret[:-1]}", f"Bearer {secret}0"]:
        for path in [STATUS, "/portwarden.v1.Allocator/Watch"]:
            assert post(link, path, Authorization=wrong, Cookie=f"secret={secret}")[0] == 401


def test_other_sites_are_refused_even_with_the_secret(link: str) -> None:
    own = urlsplit(link).netloc
    for host in ["attacker.example", "127.0.0.1.attacker.example:80", ""]:
        assert post(link, STATUS, Host=host, Origin=f"http://{host}")[0] == 403
    for origin in ["http://127.0.0.1:1", "https://attacker.example", "null", f"https://{own}"]:
        assert post(link, STATUS, Origin=origin)[0] == 403
    # These are the headers behind `ssh -L 9999:127.0.0.1:PORT`.
    assert post(link, STATUS, Host="localhost:9999", Origin="http://localhost:9999")[0] == 200


def test_only_the_methods_of_the_console_are_passed_on(link: str) -> None:
    for method in ["Tokens/Create", "Allocator/Release", "Workers/Remove", "Cluster/Snapshot"]:
        code, error = post(link, f"/portwarden.v1.{method}")
        assert (code, error["code"]) == (403, "permission_denied")
        assert "the console does not pass on" in error["message"]


def test_watch_is_not_held_back_by_nginx(link: str) -> None:
    url = urlsplit(link)
    headers = {"Authorization": f"Bearer {url.fragment.removeprefix('secret=')}"}
    with closing(HTTPConnection(url.netloc, timeout=90)) as connection:
        connection.request("POST", "/portwarden.v1.Allocator/Watch", "{}", headers)
        assert connection.getresponse().getheader("X-Accel-Buffering") == "no"


def test_request_size_is_limited(link: str) -> None:
    assert post(link, STATUS, "{}".ljust(REQUEST_MAX_BYTES))[0] == 200
    assert post(link, STATUS, "{}".ljust(REQUEST_MAX_BYTES + 1))[1]["code"] == "out_of_range"


def test_browser_keeps_the_secret_out_of_urls_and_cookies(page: Page, link: str) -> None:
    origin = link.partition("#")[0]
    page.goto(origin)
    expect(page.get_by_text("the secret is missing or wrong")).to_be_visible()
    page.goto(link)
    expect(page.get_by_text("The cluster has no workers yet")).to_be_visible()
    assert page.url == f"{origin}#/fleet"
    assert page.context.cookies() == []

    # A wrong link, to which any page can send the browser, does not replace the secret.
    tab = page.context.new_page()
    tab.goto(f"{origin}#secret=wrong")
    expect(tab.get_by_text("The cluster has no workers yet")).to_be_visible()
