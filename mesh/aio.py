"""The asyncio client: the methods of `kvmesh.Mesh` as coroutines.

Each call runs in a small thread pool, so neither waiting for peers nor copying blocks the event loop. A cancelled `put`
returns only when it no longer reads your tensors.

    mesh = await kvmesh.aio.connect()
    async with mesh.get(space, chain) as hit: ...
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from types import TracebackType
from typing import Any, Concatenate

from kvmesh.base.limits import AGENT_HELLO_TIMEOUT_S, CLIENT_CONNECTIONS_MAX, GET_DEADLINE_DEFAULT_S, LEASE_S_DEFAULT
from kvmesh.client import mesh as client
from kvmesh.client.arguments import check_terms
from kvmesh.client.hit import Hit
from kvmesh.keys.namespace import Namespace
from kvmesh.keys.parts import Part


async def connect(
    socket: str | os.PathLike[str] | None = None,
    *,
    timeout_s: float = AGENT_HELLO_TIMEOUT_S,
    lease_s: float = LEASE_S_DEFAULT,
    engine_url: str = "",
) -> AsyncMesh:
    """Connect to the local agent and return an `AsyncMesh`. Arguments and errors are those of `kvmesh.connect`."""
    threads = ThreadPoolExecutor(CLIENT_CONNECTIONS_MAX, thread_name_prefix="kvmesh-client")
    try:
        mesh = await _run(threads, client.connect, socket, timeout_s=timeout_s, lease_s=lease_s, engine_url=engine_url)
    except BaseException:
        threads.shutdown(wait=False)
        raise
    return AsyncMesh(mesh, threads)


async def _run[**P, T](threads: ThreadPoolExecutor, call: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    return await asyncio.get_running_loop().run_in_executor(threads, functools.partial(call, *args, **kwargs))


async def _run_to_end[**P, T](
    threads: ThreadPoolExecutor, call: Callable[P, T], *args: P.args, **kwargs: P.kwargs
) -> T:
    """Like `_run`, but cancellation waits until the worker thread is done. For calls that use the caller's buffers."""
    work = threads.submit(call, *args, **kwargs)
    try:
        return await asyncio.wrap_future(work)
    except asyncio.CancelledError:
        while not work.done():
            with contextlib.suppress(asyncio.CancelledError, Exception):
                await asyncio.shield(asyncio.wrap_future(work))
        raise


def _as_coroutine[**P, T](
    method: Callable[Concatenate[client.Mesh, P], T], *, to_end: bool = False
) -> Callable[Concatenate[AsyncMesh, P], Coroutine[Any, Any, T]]:
    """Wrap a `Mesh` method as a coroutine method of `AsyncMesh`, with the same signature and docstring.

    With `to_end`, cancellation waits until the method has returned (see `_run_to_end`).
    """
    run = _run_to_end if to_end else _run

    @functools.wraps(method)
    async def call(self: AsyncMesh, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await run(self._threads, method, self._mesh, *args, **kwargs)

    return call


class AsyncMesh:
    """`kvmesh.Mesh` with coroutines for methods. Close it, or use it in an `async with` block."""

    def __init__(self, mesh: client.Mesh, threads: ThreadPoolExecutor) -> None:
        self._mesh = mesh
        self._threads = threads
        self.node = mesh.node

    put = _as_coroutine(client.Mesh.put, to_end=True)
    lookup = _as_coroutine(client.Mesh.lookup)
    prefetch = _as_coroutine(client.Mesh.prefetch)
    pin = _as_coroutine(client.Mesh.pin)
    keep = _as_coroutine(client.Mesh.keep)
    unpin = _as_coroutine(client.Mesh.unpin)
    warm = _as_coroutine(client.Mesh.warm)
    delete = _as_coroutine(client.Mesh.delete)
    delete_checked = _as_coroutine(client.Mesh.delete_checked)
    purge = _as_coroutine(client.Mesh.purge)
    drain = _as_coroutine(client.Mesh.drain)
    await_chunks = _as_coroutine(client.Mesh.await_chunks)
    count_retained = _as_coroutine(client.Mesh.count_retained)
    pin_memory = _as_coroutine(client.Mesh.pin_memory)
    locate = _as_coroutine(client.Mesh.locate)
    route = _as_coroutine(client.Mesh.route)
    explain = _as_coroutine(client.Mesh.explain)
    order = _as_coroutine(client.Mesh.order)
    inspect = _as_coroutine(client.Mesh.inspect)
    models = _as_coroutine(client.Mesh.models)
    changes = _as_coroutine(client.Mesh.changes)
    cluster_models = _as_coroutine(client.Mesh.cluster_models)
    engine_urls = _as_coroutine(client.Mesh.engine_urls)
    last_gets = _as_coroutine(client.Mesh.last_gets)
    recent_requests = _as_coroutine(client.Mesh.recent_requests)
    top = _as_coroutine(client.Mesh.top)
    tell_load = _as_coroutine(client.Mesh.tell_load)
    report_request = _as_coroutine(client.Mesh.report_request)
    peers_prefill_rate = _as_coroutine(client.Mesh.peers_prefill_rate)
    nodes = _as_coroutine(client.Mesh.nodes)
    problems = _as_coroutine(client.Mesh.problems)
    map = _as_coroutine(client.Mesh.map)
    stats = _as_coroutine(client.Mesh.stats)
    keys = _as_coroutine(client.Mesh.keys)

    @contextlib.asynccontextmanager
    async def get(
        self,
        space: Namespace,
        chain: Sequence[bytes],
        *,
        deadline_s: float = GET_DEADLINE_DEFAULT_S,
        part: Part | None = None,
        prefill_tokens_per_s: float | None = None,
        verify: bool = True,
    ) -> AsyncIterator[Hit]:
        """Like `kvmesh.Mesh.get`, for `async with`. The hit is complete when the block starts, so it never blocks."""
        check_terms(deadline_s, prefill_tokens_per_s)
        asked_s = time.monotonic()

        def get_all() -> Hit:
            hit = self._mesh.get(
                space,
                chain,
                deadline_s=max(0.0, deadline_s - (time.monotonic() - asked_s)),  # all threads may have been busy
                part=part,
                prefill_tokens_per_s=prefill_tokens_per_s,
                verify=verify,
            )
            try:
                hit.count  # noqa: B018 - blocks this worker thread until the get has finished
            except BaseException:
                hit.close()
                raise
            return hit

        # Cancellation does not stop the worker thread, which may still return a hit. Close it, or its leases leak.
        task = asyncio.ensure_future(_run(self._threads, get_all))
        try:
            await asyncio.wait([task])  # from Python 3.14 on, a shield logs a failure that follows the cancellation
        except asyncio.CancelledError:
            task.add_done_callback(_close_result)
            raise
        with task.result() as hit:
            yield hit

    async def close(self) -> None:
        """Disconnect from the agent."""
        # Use the default executor: every thread of the client's own pool may be blocked waiting for peers.
        loop = asyncio.get_running_loop()
        await loop.run_in_executor(None, self._mesh.close)
        await loop.run_in_executor(None, self._threads.shutdown)

    async def __aenter__(self) -> AsyncMesh:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()


def _close_result(task: asyncio.Future[Hit]) -> None:
    if not task.cancelled() and task.exception() is None:
        task.result().close()
