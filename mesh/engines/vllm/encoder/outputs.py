"""Multimodal encoder outputs in the mesh: `EncoderOutputs` loads and saves them, `OutputLookups` tracks lookups.

An output has the shape ``[rows, width]``. It is stored in pieces of a fixed number of rows, the last one padded. A part
of an output is of no use, so all pieces are fetched or none. Its width is in a small chunk of its own, since vLLM does
not expose it to an engine that only loads. That chunk is read only if the output does not have the expected width: one
delayed read of 4 bytes makes the agent rate the peer as slow (`kvmesh.agent.fetch.rates`), and refuse to fetch the
pieces.

An output is named by a digest of the encoder's input. vLLM's identifier alone is not enough: clients can choose it, and
the scheduler cannot always detect that.

vLLM crashes if a worker lacks an output that the scheduler has reported as a hit ("promised"). So `OutputLookups`
promises only outputs that are already loaded into this process. It is called between engine steps, and never blocks."""

from __future__ import annotations

import functools
import hashlib
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import torch

from kvmesh.base.errors import KVMeshError, TensorError
from kvmesh.base.units import GIB
from kvmesh.client.mesh import Mesh
from kvmesh.engines.link import AgentLink
from kvmesh.engines.vllm.media import NAMED_BY_CLIENT
from kvmesh.keys.namespace import Namespace, TensorSpec, salted

OUTPUT_DEADLINE_S: Final = 1.0
OUTPUT_GRACE_S: Final = 0.25
"""How long after the deadline a request still waits for the agent's response."""
LOOKUP_REPEAT_S: Final = 1.0
"""Seconds before a missed lookup is retried, if its request is still waiting. The interval doubles with each retry."""
LOOKUP_REPEATS_MAX: Final = 5
OUTPUT_THREADS: Final = 2
"""The number of lookup threads. With more, GIL contention would stall the scheduler's hooks for over 10 ms."""
HELD_BYTES_MAX: Final = GIB
"""The memory budget for loaded outputs whose requests are not scheduled yet. Beyond it, vLLM runs the encoder."""
PIECE_ROWS: Final = ((1024, 64), (1 << 40, 256))
"""Piece sizes, as pairs of (maximum output rows, rows per piece). Smaller pieces make loading slower; larger ones
need more padding."""

log = logging.getLogger("vllm.kvmesh")


class Medium(NamedTuple):
    """One multimodal input of a prompt: an image, an audio clip or a video."""

    identifier: str
    rows: int
    end: int
    """The prompt position just after this input's placeholder tokens."""
    inputs: Mapping[str, Any] | None
    """The encoder's arguments: vLLM's `MultiModalKwargsItem`."""

    @property
    def is_shared(self) -> bool:
        """Whether this input's encoder output is looked up and saved."""
        return bool(self.inputs) and NAMED_BY_CLIENT not in self.identifier

    def digest(self) -> str:
        """The name of the encoder output. Hashes all pixels, so keep it off the scheduler's thread."""
        assert self.inputs is not None
        digest = hashlib.sha256(repr(self.identifier).encode())
        for part in _parts([(name, self.inputs[name].data) for name in sorted(self.inputs)]):
            digest.update(part)
        return digest.hexdigest()


class EncoderOutputs:
    """Loads and saves outputs of one model. Any thread may use it."""

    def __init__(
        self, link: AgentLink, *, model: str, tenant: str, dtype: torch.dtype, deadline_s: float, width: int = 1
    ) -> None:
        """`width`: the initial guess for the outputs' last dimension. Each successful load updates it."""
        self._width = width
        self._link = link
        self._model = model
        self._tenant = tenant
        self._dtype = dtype
        self._deadline_s = deadline_s

    def load(self, revision: str, name: str, rows: int, salt: str, decides: bool = True) -> torch.Tensor | None:
        """Load an encoder output. None unless all of it arrives before the deadline.

        `decides`: whether the agent records a miss in its statistics.
        """
        ends_s = time.monotonic() + self._deadline_s
        output = self._get(*self._chain(revision, name, rows, self._width, salt), ends_s, decides=False)
        if output is None:
            width = self._get(*self._width_chain(revision, name, salt), ends_s, decides)
            if width:
                output = self._get(*self._chain(revision, name, rows, int(width), salt), ends_s, decides)
        if output is None:
            return None

        self._width = output.shape[-1]
        return output[:rows]

    def save(
        self,
        revision: str,
        name: str,
        output: torch.Tensor,
        salt: str,
        label: str = "",
        check: Callable[[Mesh], None] = lambda _mesh: None,
    ) -> bool:
        """Store an output. Returns whether the agent has taken all of it.

        `check` is called for each chunk between its reservation and its commit, and may raise to end the save.
        """
        if output.dtype is not self._dtype:  # `copy_` would convert it
            raise TensorError(f"an encoder output has dtype {output.dtype}, and its model {self._dtype}")

        rows, width = output.shape
        space, chain = self._chain(revision, name, rows, width, salt)
        size = space.chunk_tokens
        pieces = [output[first : first + size] for first in range(0, rows, size)]
        missing = size - len(pieces[-1])
        pieces[-1] = torch.cat([pieces[-1], output.new_zeros(missing, width)])

        widths, [key] = self._width_chain(revision, name, salt)
        with self._link.use() as mesh:

            def write(piece: torch.Tensor, view: Any) -> None:
                check(mesh)
                view.copy_(piece)

            writers = [functools.partial(write, piece) for piece in pieces]
            if mesh.put(space, dict(zip(chain, writers, strict=True)), label=label).refused:
                return False
            size_chunk = {key: functools.partial(write, torch.tensor([width], dtype=torch.int32, device="cpu"))}
            return not mesh.put(widths, size_chunk, label=label).refused

    def _get(self, space: Namespace, chain: Sequence[bytes], ends_s: float, decides: bool) -> torch.Tensor | None:
        """Load and concatenate the chunks of `chain`. None if any is missing, or not loaded by the time `ends_s`."""
        deadline_s = max(0.0, ends_s - time.monotonic())
        with self._link.use() as mesh:
            if mesh.lookup(space, chain, deadline_s=deadline_s, decides=decides).chunks < len(chain):
                return None
            with mesh.get(space, chain, deadline_s=deadline_s) as hit:
                pieces = [piece for piece in hit if isinstance(piece, torch.Tensor)]
                return torch.cat(pieces) if len(pieces) == len(chain) else None

    def _chain(self, revision: str, name: str, rows: int, width: int, salt: str) -> tuple[Namespace, list[bytes]]:
        size = next(size for most, size in PIECE_ROWS if rows <= most)
        space = self._space("encoder", revision, salt, str(self._dtype).removeprefix("torch."), (size, width))
        return space, [space.key_of(f"{name} {rows} {first}".encode()) for first in range(0, rows, size)]

    def _width_chain(self, revision: str, name: str, salt: str) -> tuple[Namespace, list[bytes]]:
        space = self._space("encoder widths", revision, salt, "int32", (1,))
        return space, [space.key_of(name.encode())]

    def _space(self, kind: str, revision: str, salt: str, dtype: str, shape: tuple[int, ...]) -> Namespace:
        return Namespace(
            model=f"{self._model} {kind}",
            revision=revision,
            tenant=salted(self._tenant, salt),
            dtype=dtype,
            layers=1,
            kv_heads=1,
            head_dim=shape[-1],
            chunk_tokens=shape[0],
            layout="vllm encoder",
            tensors={"rows": TensorSpec(dtype, shape)},
        )


@dataclass(slots=True)
class _Lookup:
    """The lookup of one output. Its thread sets `name` and `output`."""

    medium: Medium
    began_s: float
    repeats: int = 0
    name: str | None = None
    output: torch.Tensor | None = None
    job: Future[None] = field(init=False)


class OutputLookups:
    """The outputs that waiting requests need, in the scheduler's process."""

    def __init__(
        self,
        load: Callable[[str, int, str, bool], torch.Tensor | None],
        *,
        deadline_s: float,
        repeats_max: int = LOOKUP_REPEATS_MAX,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`load(name, rows, salt, is_first_attempt)` fetches one output. It runs in a background thread."""
        self._repeats_max = repeats_max
        self._load = load
        self._deadline_s = deadline_s
        self._clock = clock
        self._threads = ThreadPoolExecutor(OUTPUT_THREADS, "kvmesh-encoder")
        self._lookups: dict[str, _Lookup] = {}
        self._resident: set[str] = set()
        """The identifiers in the engine's own encoder cache."""
        self._promised: dict[str, torch.Tensor] = {}
        """The outputs promised to vLLM in this step."""
        self._hung_job: Future[None] | None = None
        """A lookup that timed out. While it is still running, requests are scheduled without waiting for lookups."""

    def are_known(self, media: Iterable[Medium], computed: int, salt: str) -> bool:
        """Whether the lookups of all media after the first `computed` tokens are done. Starts missing lookups, and
        retries old misses. A request waits for the first retry only: otherwise every long engine step would trigger a
        retry that delays the request by another step."""
        known = True
        for medium in media:
            if medium.end <= computed or medium.identifier in self._resident or not medium.is_shared:
                continue

            lookup = self._lookups.get(medium.identifier)
            if lookup is None:
                lookup = self._lookups[medium.identifier] = _Lookup(medium, self._clock())
                lookup.job = self._threads.submit(self._look_up, lookup, salt)
            elif self._is_stale(lookup):
                lookup.began_s = self._clock()
                lookup.repeats = lookup.repeats + 1
                lookup.job = self._threads.submit(self._look_up, lookup, salt)

            hangs = self._hung_job is not None and not self._hung_job.done()
            if not lookup.job.done() and not hangs and lookup.repeats <= 1:
                if self._clock() < lookup.began_s + self._deadline_s + OUTPUT_GRACE_S:
                    known = False
                else:
                    self._hung_job = lookup.job
        return known

    def promise(self, identifier: str) -> bool:
        """If this output is loaded, reserve it for the step being planned. Returns whether it is loaded."""
        lookup = self._lookups.get(identifier)
        output = None if lookup is None else lookup.output
        if output is not None:
            self._promised[identifier] = output
        return output is not None

    def name_of(self, medium: Medium) -> str | None:
        """The name under which a medium's output is stored; call before `take`. None if it is not known yet, or if the
        lookup was started by another request, which may use the same identifier for different pixels."""
        lookup = self._lookups.get(medium.identifier)
        return lookup.name if lookup is not None and lookup.medium.inputs is medium.inputs else None

    def take(self, identifier: str) -> torch.Tensor | None:
        """vLLM has allocated encoder cache for an output. Returns the promised output; None if it must be encoded."""
        self.forget([identifier])
        self._resident.add(identifier)
        return self._promised.pop(identifier, None)

    def end_step(self, freed: Iterable[str]) -> None:
        """The step is planned. `freed`: the identifiers that vLLM has evicted from its encoder cache."""
        self._promised = {}
        self._resident.difference_update(freed)

    def forget(self, identifiers: Iterable[str]) -> None:
        """Drop the lookups of these outputs, which no request waits for."""
        for identifier in identifiers:
            lookup = self._lookups.pop(identifier, None)
            if lookup is not None and lookup.job is not self._hung_job:
                lookup.job.cancel()

    def forget_all(self) -> None:
        """Drop all lookups. Requests that still wait start theirs again."""
        self.forget(list(self._lookups))

    def reset(self) -> None:
        """Forget all lookups and cached identifiers. Called after vLLM has cleared its encoder cache."""
        self._lookups = {}
        self._promised = {}
        self._resident = set()

    def close(self) -> None:
        """Cancel queued lookups, and stop the threads."""
        self._threads.shutdown(wait=False, cancel_futures=True)

    # --- internals -------------------------------------------------------------------------------------------------
    def _is_stale(self, lookup: _Lookup) -> bool:
        may_repeat = lookup.job.done() and lookup.output is None and lookup.repeats < self._repeats_max
        return may_repeat and self._clock() >= lookup.began_s + LOOKUP_REPEAT_S * 2.0**lookup.repeats

    def _held_bytes(self) -> int:
        return sum(lookup.output.nbytes for lookup in list(self._lookups.values()) if lookup.output is not None)

    def _look_up(self, lookup: _Lookup, salt: str) -> None:
        try:
            lookup.name = lookup.name or lookup.medium.digest()
            if self._held_bytes() <= HELD_BYTES_MAX:
                lookup.output = self._load(lookup.name, lookup.medium.rows, salt, not lookup.repeats)
        except KVMeshError as error:
            log.debug("recomputing a multimodal encoder output: %s", error)
        except Exception:
            log.exception("internal error in kvmesh: recomputing a multimodal encoder output")


def medium_of(feature: Any) -> Medium:
    """Convert one of the `mm_features` of vLLM's request."""
    position = feature.mm_position
    return Medium(str(feature.identifier), position.get_num_embeds(), position.offset + position.length, feature.data)


def _parts(value: Any) -> Iterator[bytes | memoryview]:
    """Serialize nested tensors and plain values for hashing. Different values always give different bytes."""
    if isinstance(value, (list, tuple)):
        yield f"list {len(value)}\n".encode()
        for item in value:
            yield from _parts(item)
    elif value is None or isinstance(value, (int, float, str)):
        yield f"{value!r}\n".encode()
    else:
        tensor = torch.as_tensor(value).detach().cpu()
        yield f"{tensor.dtype} {list(tensor.shape)}\n".encode()
        yield tensor.contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8).numpy().data
