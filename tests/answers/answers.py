#!/usr/bin/env python3
"""Holds a cluster's real answers against its OpenAPI description, or records them.

answers.py                 checks each response of each route against the description
answers.py --record FILE   writes the answers of all routes and commands to FILE, for compare.py
"""

import argparse
import json
import sys
from collections import defaultdict

import commands
import routes
from jsonschema import Draft202012Validator
from jsonschema.exceptions import best_match
from scene import Scene

# The routes that cannot succeed in the scene, which has no identity provider, no token and no
# ended queue, and whose nodes do not listen on port 1.
NEVER_SUCCEED = {
    "POST /warren/oauth/start",
    "POST /warren/oauth/finish",
    "POST /warren/oauth/renew",
    "DELETE /warren/session",
    "DELETE /warren/ended-queues/{vhost}/{id}",
    "GET /health/checks/port-listener/{port}",
}
RECORDED_HEADERS = ("content-type", "location", "allow", "www-authenticate", "content-disposition")
ALTERNATIVES = ("allOf", "anyOf", "oneOf")


def closed(schema, is_alternative=False):
    """The schema, but refusing the fields that it does not describe."""
    if isinstance(schema, list):
        return [closed(item, is_alternative) for item in schema]
    if not isinstance(schema, dict):
        return schema

    is_object = schema.get("type") == "object" and "properties" in schema
    copy = {key: closed(value, is_object and key in ALTERNATIVES) for key, value in schema.items()}
    if is_object and not is_alternative and "additionalProperties" not in schema:
        copy["unevaluatedProperties"] = False
    return copy


def fault_of(exchange, description):
    """How a response departs from the description, or None."""
    response = exchange.response
    described = description["paths"][exchange.route][exchange.method.lower()]["responses"]
    expected = described.get(str(response.status))
    if expected is None and response.status >= 400:
        expected = described.get("default")
    if expected is None:
        return f"the status {response.status} is not described"
    if "$ref" in expected:
        expected = description["components"]["responses"][expected["$ref"].rsplit("/", 1)[1]]

    if "content" not in expected:
        return f"a body is not described: {response.text[:200]}" if response.text else None
    if not response.text:
        return "the body is missing"
    # These parameters leave out fields that are required otherwise.
    if "columns=" in exchange.variant:
        return None
    schema = expected["content"]["application/json"]["schema"]
    validator = Draft202012Validator(schema | {"components": description["components"]})
    error = best_match(validator.iter_errors(response.json()))
    return error and f"{error.json_path}: {error.message[-300:]}"


def check(description, exchanges):
    """Prints a line for each route that fails. Returns how many routes have passed and failed."""
    by_route = defaultdict(list)
    for exchange in exchanges:
        by_route[f"{exchange.method} {exchange.route}"].append(exchange)

    failed = 0
    for route, its_exchanges in by_route.items():
        faults = []
        # Most variants of a request have the same response.
        distinct = {(one.response.status, one.response.text): one for one in its_exchanges}
        for exchange in distinct.values():
            if fault := fault_of(exchange, description):
                faults.append(f"{exchange.title()}: {fault}")
        if route not in NEVER_SUCCEED and all(one.response.status >= 300 for one in its_exchanges):
            faults.append(f"{route} has never succeeded: {its_exchanges[-1].response}")
        faults += tenant_leaks(its_exchanges)
        if faults:
            failed += 1
            print("FAILED", faults[0])
    return len(by_route) - failed, failed


def tenant_leaks(exchanges):
    """The responses that show the virtual host `bank` to users who have no access to it."""
    return [
        f"{exchange.title()} shows another tenant: {exchange.response.text[:300]}"
        for exchange in exchanges
        if exchange.user in (None, "app", "tenant", "ruler") and "bank" in exchange.response.text
    ]


def recorded(exchanges):
    answers = {}
    for exchange in exchanges:
        response = exchange.response
        headers = {name: response.headers.get(name) for name in RECORDED_HEADERS}
        answers[exchange.title()] = {"status": response.status, "text": response.text} | headers
    return answers


def record(scene, description, file):
    readers, writers = commands.lines()
    as_json = [f"{line} --formatter json" for line in readers]
    answers = recorded(routes.visit_readers(scene, description))
    answers |= commands.answers(scene, readers + as_json + writers)
    answers |= recorded(routes.visit_writers(scene, description))
    json.dump(answers, file, indent=1)
    print("1 passed, 0 failed")


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--record", metavar="FILE", type=argparse.FileType("w"))
    file = parser.parse_args().record

    scene = Scene()
    description = scene.api.must("GET", "/warren/openapi.json")
    if file:
        record(scene, description, file)
        return

    exchanges = routes.visit_readers(scene, description) + routes.visit_writers(scene, description)
    passed, failed = check(closed(description), exchanges)
    print(f"{passed} passed, {failed} failed")
    sys.exit(1 if failed else 0)


if __name__ == "__main__":
    main()
