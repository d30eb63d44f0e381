"""Checks that a real SGLang server follows a purge without a call to ``/flush_cache``."""

import uuid

from kvmesh.protocol.queries.views import LoadQuery
from tests.sglang.servers import PAGE, text
from tests.support.waiting import wait_until

PAGES = 6
"""SGLang loads no prefix of less than 256 tokens."""


def stored(mesh):
    return mesh.stats()["store"]["chunks"]


def has_followed(mesh):
    """Whether the agent's engines have dropped all that they have fenced."""
    progress = [relayed["report"]["purges"] for relayed in mesh._ask(LoadQuery())["reports"]]
    return all(fenced == dropped for _, fenced, dropped in progress)


def check_engine_follows_purge(server, mesh, *, ranks=1):
    """Two customers send a prompt of `PAGES` pages. Then the first one is purged, and sends it again.

    `ranks`: how many save a part of each page.
    """

    def ask(salt):
        return server.ask(prompt, 2, cache_salt=salt, routed_dp_rank=0)

    def flushes():
        return server.log.count("Cache flushed successfully")

    prompt = text(PAGES * PAGE + 8)
    leaves, stays = (uuid.uuid4().hex for _ in range(2))
    assert mesh.purge(all=True)["complete"]
    spaces = mesh.models()
    first = ask(leaves)
    ask(stays)
    chunks = PAGES * ranks
    wait_until(lambda: stored(mesh) == 2 * chunks, 60, "both prompts are saved")

    flushes_before = flushes()
    assert mesh.purge(salt="nobody")["complete"]
    assert flushes() == flushes_before

    assert mesh.purge(salt=leaves)["complete"]
    assert stored(mesh) == chunks
    again = ask(leaves)
    assert (again.cached, again.tokens) == (0, first.tokens)
    assert ask(stays).cached == PAGES * PAGE
    wait_until(lambda: stored(mesh) == 2 * chunks, 60, "what was computed anew is saved")

    assert mesh.models() == spaces
    server.flush()  # it gets its own response
