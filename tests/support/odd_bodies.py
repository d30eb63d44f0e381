"""Ways in which clients really encode a JSON request, and a comparison of a router with its engine on them."""

import gzip
import json
import zlib
from contextlib import closing
from http.client import HTTPConnection
from urllib.parse import urlsplit

from kvmesh.prompts import json_shape

DEEP_LISTS = b"[" * 1200 + b"]" * 1200
"""Beyond the recursion limit of Python functions, and within that of every supported Python's parser."""


def dumped(document):
    return json.dumps(document).encode()


def in_two_members(document):
    text = dumped(document)
    return gzip.compress(text[:20]) + gzip.compress(text[20:])


def with_deep_lists(document):
    return dumped(document)[:-1] + b',"x":' + DEEP_LISTS + b"}"


FORMS = {
    "plain": (dumped, ""),
    "half an emoji": (lambda document: dumped(document | {"metadata": {"title": "cut \ud83d"}}), ""),
    "half an emoji in a name": (lambda document: dumped({"\ud83d": 1} | document), ""),
    "-Infinity": (lambda document: dumped(document | {"logit_bias": {"5": float("-inf")}}), ""),
    "NaN": (lambda document: dumped(document | {"metadata": {"score": float("nan")}}), ""),
    "a byte-order mark": (lambda document: json.dumps(document).encode("utf-8-sig"), ""),
    "UTF-16": (lambda document: json.dumps(document).encode("utf-16"), ""),
    "UTF-32 without a mark": (lambda document: json.dumps(document).encode("utf-32-be"), ""),
    "after much white space": (lambda document: (" " * 10_000 + json.dumps(document)).encode("utf-16"), ""),
    "escaped names": (lambda document: dumped(document).replace(b'"k', b'"\\u006b').replace(b'"m', b'"\\u006d'), ""),
    "identity": (dumped, "identity"),
    "called gzip": (dumped, "gzip"),
    "gzip": (lambda document: gzip.compress(dumped(document)), "gzip"),
    "gzip in two members": (in_two_members, "gzip"),
    "deflate": (lambda document: zlib.compress(dumped(document)), "deflate"),
    "deep": (with_deep_lists, ""),
}
"""How a document is sent: its bytes, and their ``Content-Encoding``. All keep their cache-aware routing."""
UNREAD_FORMS = {
    "too many lists": (lambda document: dumped(document | {"x": [[]] * json_shape.CONTAINERS_MAX}), ""),
    "and NaN": (lambda document: dumped(document | {"x": [[]] * json_shape.CONTAINERS_MAX, "y": float("nan")}), ""),
    "a long number and NaN": (lambda document: dumped(document | {"x": 10**500, "y": float("nan")}), ""),
}


def post(url, body, encoding="", key=""):
    """Returns the status, the headers without ``Date``, and the body."""
    headers = {"Content-Type": "application/json"}
    if encoding:
        headers["Content-Encoding"] = encoding
    if key:
        headers["Authorization"] = f"Bearer {key}"

    target = urlsplit(url)
    with closing(HTTPConnection(target.netloc, timeout=120)) as connection:
        connection.request("POST", target.path, body, headers)
        response = connection.getresponse()
        kept = {name.lower(): value for name, value in response.getheaders() if name.lower() != "date"}
        return response.status, kept, response.read()


def forms_that_both_serve(engine_url, router_url, document, key=""):
    """Check that the router serves each form of a request that its engine accepts. Returns their names."""
    accepted = []
    for form, (encode, encoding) in (FORMS | UNREAD_FORMS).items():
        direct, *_ = post(engine_url, encode(document), encoding, key)
        status, headers, _ = post(router_url, encode(document), encoding, key)
        assert status == direct, form

        if status == 200:
            assert ("load only" in headers["x-kvmesh-reason"]) == (form in UNREAD_FORMS), (form, headers)
            accepted.append(form)
    return accepted
