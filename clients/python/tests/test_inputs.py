"""The client accepts the forms that the command line teaches, or its error shows the right one."""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from fake import Fake

from portwarden_client import (
    Allocation,
    Claim,
    Client,
    Duration,
    Gpus,
    HistoryFilter,
    NotFound,
    Ports,
    Quota,
)
from portwarden_client._durations import to_seconds
from portwarden_client._holding.command import claim_flags


@pytest.mark.parametrize(
    ("short", "full"),
    [
        (Claim(ports=2, gpus=1), Claim(ports=[Ports(count=2)], gpus=Gpus(1))),
        (Claim(ports=0, gpus=0), Claim()),
        (Claim(ports="http"), Claim(ports=[Ports("http")])),
        (Claim(ports=Ports("http")), Claim(ports=[Ports("http")])),
        (Claim(ports=["a", Ports("b")]), Claim(ports=[Ports("a"), Ports("b")])),
        (Claim(confirm_within="1h"), Claim(confirm_within=3600)),
    ],
)
def test_claim_has_short_forms(short: Claim, full: Claim) -> None:
    assert short._message(0) == full._message(0)
    assert claim_flags(short) == claim_flags(full)


@pytest.mark.parametrize("given", [5400, "90m", "1.5h", "1h30min", "1 hour 1800000ms"])
def test_duration_has_units(given: Duration) -> None:
    assert to_seconds("time", given) == 5400


def test_durations_are_sent_in_milliseconds(node: Fake, pw: Client) -> None:
    with pw.with_timeout("1m").hold(Claim("web", 1), timedelta(minutes=1), wait="0s", time="4h"):
        pw.update("web", time="5h")

    sent = dict(node.requests)
    assert sent["Leases/Grant"]["ttlMs"] == "60000"
    assert sent["Allocator/Allocate"]["timeMs"] == "14400000"
    assert sent["Allocator/Update"]["timeMs"] == "18000000"

    since = int(HistoryFilter(since="7d")._message()["sinceMs"]) / 1000
    assert round((time.time() - since) / 3600) == 7 * 24


def test_name_means_the_allocation_of_the_unix_user_first(
    node: Fake, pw: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, members = node.cluster_listmembers({})
    as_alice = 200, {**members, "caller": "unix:alice"}
    monkeypatch.setattr(node, "cluster_listmembers", lambda _: as_alice)
    plain, own, _ = (pw.allocate(Claim(name, 1)) for name in ["web", "alice/web", "bob/web"])

    for expected in own, plain:
        node.answers["Allocator/Stop"].append((200, {"revision": "9"}))
        pw.stop("web")
        assert dict(node.requests)["Allocator/Stop"]["token"] == str(expected.token)
        pw.release(expected)

    with pytest.raises(NotFound, match="alice/web or web"):
        pw.stop("web")


@pytest.mark.parametrize(
    ("fields", "advice"),
    [
        ({"ports": [8080]}, "Ports(number=8080)"),
        ({"ports": "8080"}, "Ports(number=8080)"),
        ({"gpus": [0, 1]}, "Gpus(indexes=[0, 1])"),
        ({"gpus": 0.5}, 'Gpus(memory="8GiB")'),
        ({"labels": ["app=llm"]}, '{"app": "llm"}'),
        ({"labels": {"version": 2}}, "'2'"),
        ({"selector": {"zone": "a"}}, '"zone=a"'),
        ({"exclude": ["gpu1"]}, '"gpu1": []'),
    ],
)
def test_error_shows_the_form_of_a_field(pw: Client, fields: dict[str, Any], advice: str) -> None:
    with pytest.raises(TypeError, match=re.escape(advice)):
        pw.allocate(Claim("web", **fields))


@pytest.mark.parametrize(
    ("call", "advice"),
    [
        (lambda pw: pw.allocate("web"), 'Claim("web"'),
        (lambda pw: pw.ensure("web"), 'Claim("web"'),
        (lambda pw: pw.release("web"), "pw.get(name)"),
        (lambda pw: pw.confirm("web"), "pw.get(name)"),
        (lambda pw: pw.allocate(Claim("web"), time="4"), "'1h 30m'"),
        (lambda pw: pw.allocate(Claim("web"), time="4 months"), "'1h 30m'"),
        (lambda pw: pw.allocate(Claim("web"), wait=True), "'1h 30m'"),
    ],
)
def test_error_shows_the_form_of_an_argument(
    pw: Client, call: Callable[[Any], object], advice: str
) -> None:
    with pytest.raises((TypeError, ValueError), match=re.escape(advice)):
        call(pw)


EMPTY_VALUES: dict[str, Callable[[Client], object]] = {
    "allocations name_prefix": lambda pw: pw.allocations(name_prefix=""),
    "allocations selector": lambda pw: pw.allocations(selector=" "),
    "queue worker": lambda pw: pw.queue(worker=""),
    "workers selector": lambda pw: pw.workers(selector=""),
    "usage selector": lambda pw: pw.usage(selector=""),
    "watch name_prefix": lambda pw: pw.watch(name_prefix=""),
    "follow selector": lambda pw: pw.follow(selector=""),
    "history owner": lambda pw: pw.history(HistoryFilter(owner="")),
    "history name": lambda pw: pw.history(HistoryFilter(name="")),
    "set_quota owner": lambda pw: pw.set_quota("", Quota(gpus=1)),
    "stop name": lambda pw: pw.stop(""),
    "stop token": lambda pw: pw.stop(Allocation("web")),
    "confirm container": lambda pw: pw.confirm(Allocation("web", token=1), container=""),
    "run ready": lambda pw: pw.run(Claim("web"), ["true"], ready=""),
    "claim worker": lambda pw: pw.allocate(Claim("web", worker="")),
    "claim selector": lambda pw: pw.allocate(Claim("web", selector="")),
    "claim slot": lambda pw: pw.ensure(Claim("web", slot="")),
    "claim memory": lambda pw: pw.allocate(Claim("web", memory="")),
    "ports range": lambda pw: pw.allocate(Claim("web", Ports(range=""))),
    "gpus indexes": lambda pw: pw.allocate(Claim("web", gpus=Gpus(indexes=[]))),
    "gpus models": lambda pw: pw.allocate(Claim("web", gpus=Gpus(models=""))),
    "gpus min_memory": lambda pw: pw.allocate(Claim("web", gpus=Gpus(min_memory=""))),
    "client token": lambda _: Client(token=""),
    "client token_file": lambda _: Client(token_file=""),
    "client ca": lambda _: Client(ca=""),
    "client members_dir": lambda _: Client(members_dir=""),
}


@pytest.mark.parametrize("case", EMPTY_VALUES)
def test_empty_value_is_refused(pw: Client, case: str) -> None:
    with pytest.raises(ValueError, match=case.split()[1]):
        EMPTY_VALUES[case](pw)


def test_default_quota_has_its_own_method(node: Fake, pw: Client) -> None:
    node.answers["Queue/SetQuota"].append((200, {"revision": "9"}))
    pw.set_default_quota(Quota(gpus=4))
    assert dict(node.requests)["Queue/SetQuota"] == {"owner": "", "quota": {"gpus": 4}}
