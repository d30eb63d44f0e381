"""The steps of the demo: the questions to each node, and the figures.

A prompt is the document and then the question, so different questions share all chunks of the document. Node B answers
its first question twice. The first time is without the mesh: this answer is the reference, and its time is
`ttft_cold_s`.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from kvmesh.client.cluster import ClusterClient
from kvmesh.tools.demo import document as texts
from kvmesh.tools.demo.account import Narrator, seconds, size_of
from kvmesh.tools.demo.children import wait_for
from kvmesh.tools.demo.cluster import CHUNK_TOKENS, Cluster

NEW_TOKENS = 24
SEEN_S = 10.0
"""The timeout in seconds for the controller to see a new copy of chunks, or to detect a failed node."""


class Story:
    """One run of the demo. Each step adds to `figures`."""

    def __init__(self, cluster: Cluster, client: ClusterClient, account: Narrator, model: str) -> None:
        self._cluster = cluster
        self._client = client
        self._account = account
        self._started = time.monotonic()
        self._tokens: list[int] = []
        """The tokens of B's first answer with the mesh."""
        self.figures: dict[str, Any] = {"model": model, "mesh_errors": []}

    def run(self) -> None:
        """Run all steps."""
        self._share()
        notice_of_a = self._spread()
        self._show_map()
        self._kill(notice_of_a)
        self._restart()
        self.figures["total_s"] = time.monotonic() - self._started

    def _share(self) -> None:
        """A prefills the prompt. B fetches the chunks from A, and then has them in its own memory."""
        account = self._account
        account.chapter("1  Node A prefills the document and responds: nothing is cached yet")
        first = self._ask("A", texts.DOCUMENT, texts.QUESTION_FIRST)

        account.chapter("2  Node B, another question, without kvmesh: the baseline, a full prefill")
        cold = self._ask("B", texts.DOCUMENT, texts.QUESTION_OTHER_NODE, mesh=False)

        account.chapter("3  Node B, the same question, with kvmesh: it fetches the KV cache from A")
        fetched = self._ask("B", texts.DOCUMENT, texts.QUESTION_OTHER_NODE)
        self._tokens = fetched["tokens"]
        equal = self._tokens == cold["tokens"]
        account.verdict(equal, f"the same output as without kvmesh, token for token ({len(cold['tokens'])} tokens)")

        account.chapter("4  Node B, a third question: the prefix is in its local cache now")
        local = self._ask("B", texts.DOCUMENT, texts.QUESTION_AGAIN)

        account.chapter("Time to first token (TTFT)")
        account.times(
            [
                ("B without kvmesh", cold["ttft_s"]),
                ("B, fetched from A", fetched["ttft_s"]),
                ("B, local cache hit", local["ttft_s"]),
            ]
        )

        self.figures |= {
            "prompt_tokens": fetched["prompt_tokens"],
            "ttft_cold_s": cold["ttft_s"],
            "ttft_mesh_s": fetched["ttft_s"],
            "ttft_local_s": local["ttft_s"],
            "tokens_reused": fetched["tokens_reused"],
            "bytes_moved": fetched["bytes_moved"],
            "load_s": fetched["load_s"],
            "answers_equal": equal,
            "ttft_first_s": first["ttft_s"],
            "chunk_tokens": CHUNK_TOKENS,
            "answer": fetched["text"],
        }

    def _spread(self) -> list[int]:
        """A prefills a second text, and C, a node without an engine, gets a copy. Returns the tokens of A's answer."""
        account = self._account
        account.chapter("5  Node A prefills a notice; node C, which has no engine, copies its KV cache")
        answer = self._ask("A", texts.NOTICE, texts.QUESTION_NOTICE)

        copied = self._cluster.prefetch("C", texts.NOTICE, texts.QUESTION_NOTICE, by="A")
        seen = wait_for(lambda: self._held_by("C") >= copied > 0, SEEN_S)
        remark = "" if seen else ": the copy did not arrive"
        account.note(f"node C holds {self._held_by('C')} chunks{remark}")
        tokens: list[int] = answer["tokens"]
        return tokens

    def _show_map(self) -> None:
        self._account.chapter("The cluster index, as the controller sees it")
        document = self._client.map()
        self._account.map(self._client.nodes()["nodes"], {node["name"]: node for node in document["nodes"]})
        self.figures["map"] = document

    def _kill(self, notice_of_a: Sequence[int]) -> None:
        """Kill node A. Node B answers one question from its own cache, and another from chunks fetched from node C."""
        account = self._account
        account.chapter("6  Node A is killed (kill -9, agent and engine). Node B keeps serving")
        self._cluster.kill("A")
        local = self._ask("B", texts.DOCUMENT, texts.QUESTION_AFTER)
        noticed = wait_for(lambda: self._state_of("A") != "alive", SEEN_S)
        if noticed is None:
            account.note("A is still listed as alive")
        else:
            account.note(f"the controller sees that A is {self._state_of('A')}")

        account.chapter("7  Node B is asked about the notice, which only A had prefilled: C has a copy")
        notice = self._ask("B", texts.NOTICE, texts.QUESTION_NOTICE)
        same = notice["tokens"] == list(notice_of_a)
        account.verdict(same, "the same output as A gave before it died, token for token")

        self.figures["survived_kill"] = bool(local["tokens"]) and same
        self.figures["after_kill"] = {
            "ttft_local_s": local["ttft_s"],
            "ttft_notice_s": notice["ttft_s"],
            "notice_tokens_fetched": notice["tokens_fetched"],
        }

    def _restart(self) -> None:
        """Kill and restart node B's agent, and show that B's KV cache is then loaded from disk."""
        account = self._account
        account.chapter("8  Node B's agent is killed and restarted: the KV cache is loaded from disk")
        self._cluster.restart_agent("B")
        answer = self._ask("B", texts.DOCUMENT, texts.QUESTION_OTHER_NODE)
        same = answer["tokens"] == self._tokens
        account.verdict(same, "the same output as before, token for token")

        self.figures["after_restart"] = {
            "ttft_disk_s": answer["ttft_s"],
            "tokens_reused": answer["tokens_reused"],
            "answers_equal": same,
        }

    def _ask(self, node: str, document: str, question: str, *, mesh: bool = True) -> dict[str, Any]:
        self._account.question(question)
        with self._account.under_way(f"node {node}") as under_way:
            answer = self._cluster.ask(node, document, question, mesh=mesh, new_tokens=NEW_TOKENS, under_way=under_way)
        self._account.answer(answer, facts_of(answer))
        if answer["mesh_error"]:
            self._account.note(f"node {node} fell back to a full prefill: {answer['mesh_error']}", "yellow")
            self.figures["mesh_errors"].append(answer["mesh_error"])
        return answer

    def _held_by(self, node: str) -> int:
        entries = self._client.map()["nodes"]
        return sum(int(entry["chunks"]) for entry in entries if entry["name"] == node)

    def _state_of(self, node: str) -> str:
        entries = self._client.nodes()["nodes"]
        return next((str(entry["state"]) for entry in entries if entry["name"] == node), "gone")


def facts_of(answer: dict[str, Any]) -> str:
    """A one-line summary of how many prompt tokens an answer reused, and how many bytes were fetched for it."""
    reused = answer["tokens_reused"]
    prompt = answer["prompt_tokens"]
    moved = answer["bytes_moved"]
    if not reused:
        return f"prefilled all {prompt:,} tokens"

    facts = f"reused {reused:,} of {prompt:,} tokens"
    if moved:
        facts += f", fetched {size_of(moved)} in {seconds(answer['load_s'])} ({size_of(moved / answer['load_s'])}/s)"
    return facts
