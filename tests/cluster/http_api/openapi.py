"""Validates the OpenAPI description on standard input, and compares it with the node at the given URL."""

import sys

import jsonschema
import requests
import yaml
from openapi_spec_validator import validate

description = yaml.safe_load(sys.stdin)
validate(description)
components = description["components"]


def resolve(item: dict) -> dict:
    """Follows a reference to a component."""
    if "$ref" not in item:
        return item
    kind, name = item["$ref"].split("/")[-2:]
    return components[kind][name]


def check_body(response: requests.Response, described: dict) -> None:
    """Checks a response's content type and, if it is JSON, its schema."""
    if content_type := response.headers.get("content-type"):
        schema = resolve(described)["content"][content_type]["schema"]
        if content_type == "application/json":
            jsonschema.validate(response.json(), {**schema, "components": components})


count = 0
for path, item in description["paths"].items():
    url = sys.argv[1] + path.format(key="ready", prefix="flags", name="a")
    shared = item.pop("parameters", [])
    for method, operation in item.items():
        query = {"ttl": "1m"} if operation["operationId"] == "touch" else {}
        with requests.request(method, url, params=query, stream=True, timeout=60) as response:
            check_body(response, operation["responses"][str(response.status_code)])
        refused = requests.request(method, url + "?unknown=1", timeout=60)
        assert refused.status_code == 400, url
        check_body(refused, operation["responses"]["default"])
        parameters = map(resolve, shared + operation["parameters"])
        if names := {it["name"] for it in parameters if it["in"] == "query"}:
            accepted = refused.json()["message"].split("expected: ")[1]
            assert names == set(accepted.split(", ")), (method, path, accepted)
        count += 1
print(count, "operations")
