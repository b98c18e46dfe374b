"""The settings from the environment and from `client.toml`."""

from __future__ import annotations

import asyncio
import json
import traceback
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from fake import Fake

from portwarden_client import AsyncClient, Claim, Client, Ports, _config, _config_file
from portwarden_client._transport.credentials import Sources

WEB = Claim("web", ports=[Ports("http")])
SHARED = json.loads(
    (Path(__file__).parents[3] / "tests/clients/client_toml_cases.json").read_bytes()
)


def test_hold_uses_the_cluster_and_the_worker_of_this_machine(node: Fake, config: Path) -> None:
    config.write_text(f'endpoints = ["{node.endpoint}"]\nworker = "gpu4"\n')
    with Client() as pw:
        for claim in [WEB, replace(WEB, worker="gpu1"), replace(WEB, selector="zone=a")]:
            with pw.hold(claim):
                pass
        pw.allocate(WEB)
    claims = [body["claims"][0] for method, body in node.requests if method.endswith("/Allocate")]
    assert [claim.get("worker") for claim in claims] == ["gpu4", "gpu1", None, None]


def test_environment_overrides_the_file(config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config.write_text('endpoints = ["a:1"]\nca = "ca.crt"\ncert = "a.crt"\nkey = "/a.key"\n')
    ca = config.with_name("ca.crt")
    saved = Sources(ca, config.with_name("a.crt"), Path("/a.key"))
    assert _config.load(Sources()) == _config.Config(["a:1"], saved, "")
    monkeypatch.setenv("PORTWARDEN_ENDPOINTS", "b:1, c:1,")
    monkeypatch.setenv("PORTWARDEN_TOKEN_FILE", "token")
    monkeypatch.setenv("PORTWARDEN_WORKER", "gpu2")
    variables = Sources(ca, token_file="token")
    assert _config.load(Sources()) == _config.Config(["b:1", "c:1"], variables, "gpu2")
    assert _config.load(Sources(token="given")).credentials == Sources(ca, token="given")


def test_given_endpoints_get_no_configured_credentials(node: Fake, config: Path) -> None:
    config.write_text('ca = "missing.crt"\ntoken_file = "missing"\n')
    with Client(node.url) as pw:
        assert pw.allocations() == []


@pytest.mark.parametrize("case", SHARED["cases"], ids=lambda case: case["text"])
def test_file_is_accepted_or_refused_as_by_the_command(config: Path, case: dict[str, Any]) -> None:
    config.write_bytes(case["text"].encode())
    if "settings" in case:
        assert _config_file.read(config) == case["settings"]
        return

    with pytest.raises(ValueError, match=str(config)) as error:
        Client()
    assert case["refusal"] in str(error.value).replace(str(config), "")
    assert SHARED["secret"] not in "".join(traceback.format_exception(error.value))


def test_missing_file_is_an_error_that_names_it(config: Path) -> None:
    config.unlink()
    with pytest.raises(ValueError, match=str(config)):
        Client()


@pytest.mark.parametrize(
    "setting",
    ["ENDPOINTS=", "ENDPOINTS= ,", "CA=", "CERT=", "KEY=", "TOKEN_FILE=", "CLIENT_CONFIG="],
)
def test_empty_variable_is_an_error(monkeypatch: pytest.MonkeyPatch, setting: str) -> None:
    name, value = f"PORTWARDEN_{setting}".split("=")
    monkeypatch.setenv(name, value)
    with pytest.raises(ValueError, match=name):
        Client()


def test_socket_is_preferred_and_needs_no_credentials(config: Path) -> None:
    credentials = 'ca = "ca.crt"\ncert = "a.crt"\nkey = "a.key"\n'
    config.write_text(f'socket = "pw.sock"\nendpoints = ["a:1"]\n{credentials}')
    local = [f"unix:{config.with_name('pw.sock')}"]
    assert _config.load(Sources()) == _config.Config(local, Sources(), "")
    assert _config.load(Sources(ca="own.crt")).endpoints == ["a:1"]


def test_client_stays_at_the_socket_that_it_finds(
    node: Fake, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PORTWARDEN_CLIENT_CONFIG")
    monkeypatch.setattr(_config, "_default_files", list)
    monkeypatch.setattr(_config, "SYSTEM_SOCKET", tmp_path / "missing")
    monkeypatch.setattr(_config, "USER_SOCKETS", (tmp_path, "*.sock"))
    host, port = node.endpoint.rsplit(":", 1)
    relayed = []

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(1 << 16):
            relayed.append(data)
            writer.write(data)
        writer.close()

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        from_node, to_node = await asyncio.open_connection(host, int(port))
        await asyncio.gather(copy(reader, to_node), copy(from_node, writer))

    async def main() -> None:
        server = await asyncio.start_unix_server(relay, tmp_path / "a.sock")
        assert _config.load(Sources(token="secret")).endpoints == [_config.DEFAULT_ENDPOINT]
        async with AsyncClient() as pw:
            await pw.allocate(WEB)
        with Client() as blocking:
            await asyncio.to_thread(blocking.allocate, replace(WEB, name="other"))
        server.close()
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})

    asyncio.run(main())
    assert b"".join(relayed).count(b"Allocator/Allocate ") == 2
