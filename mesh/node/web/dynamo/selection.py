"""Selects the worker for a prompt, with the paths and fields of the selection service of NVIDIA's Dynamo 1.6.

A router registers its workers (``POST /workers``) and asks for one (``/select``). It reserves the worker
(``/reservations``; ``/select_and_reserve`` does both), and reports when the prompt is prefilled and when the request
has ended.

The route query selects the node; this module only maps workers to nodes. A response has more fields than Dynamo's: the
node, the reason, and the expected seconds for each candidate. If no agent responds, the fallback is the worker with the
fewest reserved tokens, so a router keeps working without the mesh.
"""

from __future__ import annotations

import asyncio
import time
import uuid
from collections.abc import Mapping, Sequence
from random import Random
from typing import Annotated, Any, Final, Protocol

import aiohttp
import msgspec
from aiohttp import web

from kvmesh.base.errors import CallerError
from kvmesh.node.scoring.loads import AgentEndpoints
from kvmesh.node.scoring.prompt import ChunkedPrompt, InferenceRequest
from kvmesh.node.scoring.sleep import SleepProbe
from kvmesh.node.web.dynamo.workers import Booking, Count, Name, Worker, WorkerChange, Workers, engine_url
from kvmesh.node.web.server import json_response, read

UNKNOWN: Final[dict[str, Any]] = {
    "node": None,
    "reason": "no agent of these workers responds; fewest reserved tokens",
    "candidates": [],
}


class RouteProvider(Protocol):
    """Selects a node for a prompt, like `kvmesh.node.scoring.route.RouteQueryHandler`."""

    async def agents(self) -> Mapping[str, AgentEndpoints]:
        """The agents that respond, by name."""

    async def select(
        self,
        request: InferenceRequest,
        length: int,
        reserved: Mapping[str, float],
        running: Mapping[str, int],
        *,
        will_send: bool,
    ) -> tuple[ChunkedPrompt, dict[str, Any]]:
        """Select a node for a prompt of `length` tokens.

        `reserved`: the candidate nodes, each with its reserved tokens, which are used if its engines report no queue.
        `running`: the number of open requests on each candidate node.

        Returns the prompt in the selected node's namespace, and the JSON response of the route query.
        """


class Selection(msgspec.Struct):
    """The body of a selection or a reservation. Dynamo has more fields, which are ignored."""

    model_name: str = "default"
    routing_group: str = "default"
    selection_id: Name | None = None
    token_ids: list[Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]] | None = None
    isl_tokens: Count | None = None
    """The prompt's length, if its tokens are not given. Then the load alone decides."""
    lora_name: str | None = None
    cache_salt: str | None = None
    allowed_worker_ids: list[int] | None = None
    pinned_worker: dict[str, int] | None = None
    worker_id: int | None = None
    """For a reservation without an earlier ``/select``: the worker that the router has chosen itself."""
    dp_rank: int | None = None
    effective_prefill_tokens: int | None = None
    """For a reservation with `worker_id`: the number of prompt tokens that still need prefill."""

    @property
    def given_tokens(self) -> int | None:
        """The prompt's length, if the body has it."""
        return self.isl_tokens if self.token_ids is None else len(self.token_ids)

    @property
    def tokens(self) -> int:
        """The prompt's length."""
        tokens = self.given_tokens
        if tokens is not None:
            return tokens
        raise CallerError("set token_ids, or isl_tokens for the prompt length")

    def may_go_to(self, worker: Worker) -> bool:
        """Whether the prompt may go to this worker."""
        allowed: Sequence[int | None] | None = self.allowed_worker_ids
        if self.pinned_worker is not None:
            allowed = [self.pinned_worker.get("worker_id")]

        is_served = (worker.model_name, worker.routing_group) == (self.model_name, self.routing_group)
        return is_served and (allowed is None or worker.worker_id in allowed)


class SelectionApi:
    """The HTTP handlers of the selection API. Workers and reservations are local to this process."""

    def __init__(self, router: RouteProvider) -> None:
        self._router = router
        self._workers = Workers()
        self._sleep = SleepProbe()
        self._random = Random()  # noqa: S311 - only used to break ties

    def routes(self) -> list[web.RouteDef]:
        """The HTTP routes of the selection API."""
        return [
            web.post("/workers", self._register),
            web.get("/workers", self._list),
            web.patch(r"/workers/{worker_id:\d{1,20}}", self._change),
            web.get("/health", self._health),
            web.get("/ready", self._ready),
            web.delete(r"/workers/{worker_id:\d{1,20}}", self._remove),
            web.post("/select", self._select),
            web.post("/select_and_reserve", self._select_and_reserve),
            web.post("/reservations", self._reserve),
            web.post("/reservations/{selection_id}/prefill_complete", self._prefilled),
            web.post("/reservations/{selection_id}/output_block", self._prefilled),
            web.delete("/reservations/{selection_id}", self._end),
        ]

    async def _register(self, request: web.Request) -> web.Response:
        worker = await read(request, Worker)
        self._workers.add(worker)
        return json_response(worker, status=201)

    async def _list(self, request: web.Request) -> web.Response:
        wanted = [(name, value) for name, value in request.query.items() if name in ("model_name", "routing_group")]
        workers = self._workers.known.values()
        return json_response(
            [worker for worker in workers if all(getattr(worker, name) == value for name, value in wanted)]
        )

    async def _change(self, request: web.Request) -> web.Response:
        worker = self._worker(int(request.match_info["worker_id"]))
        for name, value in msgspec.structs.asdict(await read(request, WorkerChange)).items():
            if value is not None:
                setattr(worker, name, value)
        self._workers.last_nodes.pop(worker.worker_id, None)
        return json_response(worker)

    async def _health(self, _: web.Request) -> web.Response:
        return json_response({"status": "ok"})

    async def _ready(self, _: web.Request) -> web.Response:
        workers = list(self._workers.known.values())
        document = {"ready": bool(workers), "schedulable_workers": len(workers), "workers": workers}
        return json_response(document, status=200 if workers else 503)

    async def _remove(self, request: web.Request) -> web.Response:
        worker = self._worker(int(request.match_info["worker_id"]))
        return json_response(self._workers.known.pop(worker.worker_id))

    async def _select(self, request: web.Request) -> web.Response:
        return json_response(await self._answer(await read(request, Selection), is_reserved=False))

    async def _select_and_reserve(self, request: web.Request) -> web.Response:
        selection = await read(request, Selection)
        selection.selection_id = selection.selection_id or str(uuid.uuid4())
        answer = await self._answer(selection, is_reserved=True)
        more = {"sequence_hashes": [], "isl_tokens": selection.tokens, "track_prefill_tokens": True}
        return json_response(more | answer)

    async def _reserve(self, request: web.Request) -> web.Response:
        selection = await read(request, Selection)
        selection_id = selection.selection_id
        if not selection_id:
            raise CallerError("set selection_id, which identifies the reservation")

        if selection.worker_id is None:
            booking = self._booking(selection_id, is_reserved=False)
            booking.is_reserved = True
        else:
            booking = self._direct_booking(selection, selection.worker_id)
            self._book(selection_id, booking)
        return json_response(_worker_fields(selection_id, booking), status=201)

    def _direct_booking(self, selection: Selection, worker_id: int) -> Booking:
        """A reservation of a worker that the router has chosen itself."""
        prefill = selection.effective_prefill_tokens
        if prefill is None:
            prefill = selection.tokens

        length = selection.given_tokens
        if length is None:
            length = prefill
        if prefill > length:
            raise CallerError(f"effective_prefill_tokens is {prefill}, but the prompt has {length} tokens")
        return Booking(self._worker(worker_id), selection.dp_rank or 0, length, prefill, is_reserved=True)

    async def _prefilled(self, request: web.Request) -> web.Response:
        self._booking(request.match_info["selection_id"], is_reserved=True).prefill_tokens = 0
        return json_response({"status": "ok"})

    async def _end(self, request: web.Request) -> web.Response:
        selection_id = request.match_info["selection_id"]
        self._booking(selection_id, is_reserved=True)
        del self._workers.bookings(time.monotonic())[selection_id]
        return json_response({"status": "ok"})

    def _worker(self, worker_id: int) -> Worker:
        worker = self._workers.known.get(worker_id)
        if worker is None:
            raise web.HTTPNotFound(text=f"worker {worker_id} not found: register it with POST /workers")
        return worker

    def _booking(self, selection_id: str, *, is_reserved: bool) -> Booking:
        booking = self._workers.bookings(time.monotonic()).get(selection_id)
        if booking is None or booking.is_reserved != is_reserved:
            what = "reservation" if is_reserved else "pending selection"
            raise web.HTTPNotFound(text=f"there is no {what} with selection_id {selection_id!r}")
        return booking

    def _book(self, selection_id: str, booking: Booking) -> None:
        if not self._workers.book(selection_id, booking, time.monotonic()):
            raise web.HTTPConflict(text=f"selection_id {selection_id!r} is already reserved: use another one")

    async def _answer(self, selection: Selection, *, is_reserved: bool) -> dict[str, Any]:
        """Select a worker and build the response. If the request has a `selection_id`, record a `Booking` for it."""
        workers = [worker for worker in self._workers.known.values() if selection.may_go_to(worker)]
        if not workers:
            wanted = f"model_name {selection.model_name!r} and routing_group {selection.routing_group!r}"
            raise web.HTTPServiceUnavailable(text=f"no eligible worker for {wanted}: register one with POST /workers")

        prompt, worker, document = await self._select_worker(selection, workers)
        best = document["candidates"][0] if document["candidates"] else {"held_chunks": 0, "fetch_chunks": 0}
        held = best["held_chunks"] * prompt.chunk_tokens
        prefill = max(prompt.tokens - held - best["fetch_chunks"] * prompt.chunk_tokens, 0)
        ranks = worker.ranks
        block_tokens = worker.block_size or prompt.chunk_tokens
        rank = (selection.pinned_worker or {}).get("dp_rank", self._random.choice(ranks))

        booking = Booking(worker, rank, prompt.tokens, prefill, is_reserved)
        others = self._workers.reserved(time.monotonic(), worker, rank)
        if selection.selection_id is not None:
            self._book(selection.selection_id, booking)

        return {
            **_worker_fields(selection.selection_id, booking),
            "block_size": block_tokens,
            "overlap": {"longest_matched": held, "gpu": 0, "dp": dict.fromkeys(ranks, 0), "cpu": held, "disk": held},
            "effective_prefill_tokens": prefill,
            "potential_decode_blocks": sum(-(-booked.tokens // block_tokens) for booked in (booking, *others)),
            **document,
        }

    async def _awake(
        self, workers: list[Worker], node_of: Mapping[int, str], agents: Mapping[str, AgentEndpoints]
    ) -> list[Worker]:
        """The workers that are awake, or all if none is. Only URLs from agents are probed, never those from clients."""
        urls = [url for agent in agents.values() for url in agent.engines]
        due = self._sleep.due(urls)
        if due:
            self._sleep.keep_only(urls)
            async with aiohttp.ClientSession() as session:
                await asyncio.gather(*(self._sleep.ask(session, url) for url in due))

        def sleeps(worker: Worker) -> bool:
            agent = agents.get(node_of.get(worker.worker_id, ""))
            engines = () if agent is None else agent.engines
            own_urls = [url for url in engines if url == engine_url(worker.endpoint)] or engines
            return bool(own_urls) and all(map(self._sleep.is_asleep, own_urls))

        return [worker for worker in workers if not sleeps(worker)] or workers

    async def _select_worker(
        self, selection: Selection, workers: list[Worker]
    ) -> tuple[ChunkedPrompt, Worker, dict[str, Any]]:
        """Select the best worker. Returns the prompt in its namespace, the worker, and the route query's response."""
        agents = await self._router.agents()
        waiting = self._workers.waiting(time.monotonic())
        node_of = self._workers.nodes(workers, agents)
        requests = self._workers.running(time.monotonic())

        workers = await self._awake(workers, node_of, agents)
        workers.sort(key=lambda worker: (waiting[worker.worker_id], requests[worker.worker_id], self._random.random()))
        # Map each node to its least loaded worker. Iterate in reverse, since later entries overwrite earlier ones.
        ids = {node: worker.worker_id for worker in reversed(workers) if (node := node_of.get(worker.worker_id))}
        if agents.keys().isdisjoint(ids):
            return ChunkedPrompt((), selection.tokens), workers[0], UNKNOWN

        is_served = any(selection.model_name in agents[node].models for node in ids if node in agents)
        # If no engine serves a model of this name, treat the name as the router's alias for the only model.
        model = selection.lora_name or (selection.model_name if is_served else "")
        request = InferenceRequest(model, selection.cache_salt or "", selection.token_ids)

        reserved = {node: waiting[worker_id] for node, worker_id in ids.items()}
        running = {node: requests[worker_id] for node, worker_id in ids.items()}
        will_send = selection.selection_id is not None
        prompt, document = await self._router.select(request, selection.tokens, reserved, running, will_send=will_send)
        best = next((worker for worker in workers if node_of.get(worker.worker_id) == document["node"]), workers[0])
        return prompt, best, document


def _worker_fields(selection_id: str | None, booking: Booking) -> dict[str, Any]:
    """Dynamo's fields for a selected worker."""
    worker = booking.worker
    fields: dict[str, Any] = {} if selection_id is None else {"selection_id": selection_id}
    return fields | {
        "model_name": worker.model_name,
        "routing_group": worker.routing_group,
        "worker_id": worker.worker_id,
        "dp_rank": booking.dp_rank,
        "endpoint": worker.endpoint,
    }
