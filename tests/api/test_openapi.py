"""Compares `docs/reference/openapi.yaml` with what a real node accepts and sends."""

from __future__ import annotations

import json
import ssl
from collections.abc import Iterator
from typing import Any

import httpx
import pytest
import yaml
from nodes import Cluster
from openapi_schema_validator import OAS30Validator
from openapi_spec_validator import validate
from pages import ROOT

DESCRIPTION = yaml.safe_load((ROOT / "docs/reference/openapi.yaml").read_text())
SCHEMAS = DESCRIPTION["components"]["schemas"]
UNARY = {path: item["post"] for path, item in DESCRIPTION["paths"].items() if "post" in item}

PREFIX = "/portwarden.v1."
CLAIM = {
    "name": "a",
    "uid": "u",
    "worker": "gpu1",
    "ports": [{"count": 1}],
    "gpus": {"memoryByIndex": {"0": "1073741824"}},
    "labels": {"app": "llm"},
}


def closed(schema: Any) -> Any:
    """Returns a schema that refuses all properties that it does not describe."""
    if not isinstance(schema, dict):
        return schema
    copy = {key: closed(value) for key, value in schema.items()}
    return {"additionalProperties": False, **copy} if "properties" in schema else copy


COMPONENTS = closed(DESCRIPTION["components"])


def check(value: Any, schema: dict[str, Any]) -> None:
    OAS30Validator({**schema, "components": COMPONENTS}).validate(value)


def schema_of(body: dict[str, Any]) -> dict[str, Any]:
    return body["content"]["application/json"]["schema"]


def checked(response: httpx.Response) -> Any:
    """Returns the JSON of a response, after a comparison with the description of its operation."""
    operation = DESCRIPTION["paths"][response.url.path][response.request.method.lower()]
    failure = COMPONENTS["responses"]["Failure"]
    assert response.headers["content-type"] == "application/json"
    check(
        response.json(), schema_of(operation["responses"].get(str(response.status_code), failure))
    )
    return response.json()


def call(http: httpx.Client, method: str, request: Any, status: int = 200) -> Any:
    check(request, schema_of(UNARY[PREFIX + method]["requestBody"]))
    response = http.post(PREFIX + method, json=request)
    assert response.status_code == status, response.text
    return checked(response)


def samples(schema: dict[str, Any]) -> list[Any]:
    """Returns values of a schema. Each property and each value of an enum is in one of them."""
    if "$ref" in schema:
        return samples(SCHEMAS[schema["$ref"].rpartition("/")[2]])
    if "allOf" in schema:
        return samples(*schema["allOf"])
    if "properties" in schema:
        properties = schema["properties"].items()
        return [{}] + [{name: value} for name, part in properties for value in samples(part)]
    if schema["type"] == "object":
        return [{"1": value} for value in samples(schema["additionalProperties"])]
    if schema["type"] == "array":
        return [[value] for value in samples(schema["items"])]
    # The text is also a number and base64.
    return schema.get("enum") or [{"boolean": True, "integer": 1, "string": "1000"}[schema["type"]]]


@pytest.fixture
def http(cluster: Cluster) -> Iterator[httpx.Client]:
    with httpx.Client(
        base_url=f"https://{cluster.endpoints[0]}",
        headers={"Authorization": f"Bearer {cluster.token_file.read_text()}"},
        verify=ssl.create_default_context(cafile=cluster.ca),
        timeout=60,
        trust_env=False,
    ) as client:
        yield client


def test_description_is_valid() -> None:
    validate(DESCRIPTION)


def test_node_decodes_every_described_field(http: httpx.Client) -> None:
    def is_decoded(path: str, request: Any) -> bool:
        message = checked(http.post(path, json=request)).get("message", "")
        return " as JSON: " not in message and "no method" not in message

    for path, operation in UNARY.items():
        assert not is_decoded(path, {"unknown": 1}), path
        for request in samples(schema_of(operation["requestBody"])):
            assert is_decoded(path, request), (path, request)


def test_responses_are_as_described(http: httpx.Client) -> None:
    lease = call(http, "Leases/Grant", {"ttlMs": "600000"})["lease"]["id"]
    call(http, "Leases/KeepAlive", {"ids": [lease]})
    call(http, "Allocator/Explain", {"claims": [CLAIM]})
    [held] = call(http, "Allocator/Allocate", {"claims": [CLAIM]})["allocations"]
    assert held["gpus"][0]["index"] == 0
    assert call(http, "Allocator/Ensure", {"claims": [CLAIM]})["created"]
    own = {"name": "a", "token": held["token"]}
    call(http, "Allocator/ReportConflict", {**own, "port": held["ports"][0]["number"]})
    call(http, "Allocator/Confirm", {**own, "lease": lease})
    assert checked(http.get("/prometheus/targets", params={"selector": "app=llm"}))
    rival = {**CLAIM, "name": "b", "gpus": {"indexes": [0], "exclusive": True}}
    assert call(http, "Allocator/Allocate", {"claims": [rival], "waitLease": lease})["waiting"]
    call(http, "Queue/Await", {"claims": [{"name": "b", "uid": "u"}]})
    call(http, "Allocator/Batch", {"commands": [{"get": {"name": "a"}}, {"get": {"name": "c"}}]})
    updated = call(http, "Allocator/Update", {**own, "timeMs": "3600000"})["allocation"]
    assert 0 < int(updated["remainingMs"]) <= 3600000
    marked = call(http, "Allocator/SetHealth", {**own, "unhealthy": True, "reason": "503"})
    assert marked["allocation"]["unhealthy"]["reason"] == "503"
    call(http, "Allocator/Unlist", own)
    call(http, "Allocator/Stop", own)
    for path in UNARY:
        if "/List" in path:
            call(http, path.removeprefix(PREFIX), {})
    call(http, "Allocator/Release", {**own, "exitCode": 0})
    records = call(http, "History/List", {"filter": {"name": "a"}})["records"]
    assert [record["end"]["exitCode"] for record in records] == [0]
    call(http, "History/Sum", {})


def test_errors_are_as_described(http: httpx.Client) -> None:
    call(http, "Allocator/Allocate", {"claims": [CLAIM]})
    errors = [
        call(http, "Allocator/Allocate", {}, 400),
        call(http, "Allocator/Allocate", {"claims": [{**CLAIM, "uid": "other"}]}, 409),
        call(http, "Allocator/Confirm", {"name": "a", "token": "1"}, 400),
        call(http, "Allocator/Get", {"name": "b"}, 404),
    ]
    types = {detail["type"].rpartition(".")[2] for error in errors for detail in error["details"]}
    assert types == {"BadRequest", "ErrorInfo", "PreconditionFailure", "ResourceInfo"}
    del http.headers["Authorization"]
    call(http, "Allocator/List", {}, 401)


def test_watch_is_as_described(http: httpx.Client) -> None:
    path = PREFIX + "Allocator/Watch"
    operation = DESCRIPTION["paths"][path]["get"]
    query = {"fromRevision": "1", "worker": "gpu1", "selector": "app=llm", "namePrefix": "a"}
    query["ticks"] = "false"
    assert set(query) == {one["name"] for one in operation["parameters"] if one["in"] == "query"}
    call(http, "Allocator/Allocate", {"claims": [CLAIM]})
    with http.stream("GET", path, params=query) as response:
        assert response.headers["content-type"] in operation["responses"]["200"]["content"]
        lines = response.iter_lines()
        assert "event: allocated" in lines
        event = json.loads(next(lines).removeprefix("data: "))
    check(event, SCHEMAS["WatchEvent"])
    assert event["allocation"]["gpus"][0]["index"] == 0
