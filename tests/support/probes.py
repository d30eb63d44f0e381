"""Reads the HTTP API of a node that runs as a process, and was started with ``--http-port 0``."""

import json
import urllib.error
import urllib.request


def fetch(url, body=None):
    """The status and the text of a response."""
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, body, 60) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


def get(node, path):
    return fetch(f"http://{node.ready['http_address']}{path}")


def get_json(node, path):
    return json.loads(get(node, path)[1])


def is_ready(node):
    return get(node, "/readyz")[0] == 200


def engines_up(router):
    """How many engines a router can use."""
    return sum(engine["state"] == "up" for engine in get_json(router, "/api/v1/stats")["router"]["engines"])
