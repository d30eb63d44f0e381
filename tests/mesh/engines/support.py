"""Helpers for tests of the transformers engine: tiny random models, and an in-process fake of `kvmesh.Mesh`."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any

import torch
from tokenizers import Tokenizer
from tokenizers.models import WordLevel
from tokenizers.pre_tokenizers import Whitespace
from transformers import AutoConfig, AutoModelForCausalLM, LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

from kvmesh.base.errors import AgentUnavailableError, KVMeshError, LeaseError
from kvmesh.keys.namespace import Namespace

CHUNK = 16


SMALL: dict[str, Any] = {
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "head_dim": 16,
    "vocab_size": 64,
    "pad_token_id": 0,
}


def build(kind: str, **changes: Any) -> Any:
    """A tiny random model. `kind`: a ``model_type`` of transformers."""
    torch.manual_seed(0)
    auto: Any = AutoModelForCausalLM
    return auto.from_config(AutoConfig.for_model(kind, **(SMALL | changes))).eval()


def llama_config(**changes: Any) -> LlamaConfig:
    fields: dict[str, Any] = {
        "hidden_size": 64,
        "intermediate_size": 128,
        "num_hidden_layers": 2,
        "num_attention_heads": 4,
        "num_key_value_heads": 2,
        "vocab_size": 512,
        "max_position_embeddings": 2048,
        "bos_token_id": None,
        "eos_token_id": None,
        "pad_token_id": None,
    }
    return LlamaConfig(**(fields | changes))


def make_llama(seed: int = 0, dtype: torch.dtype = torch.float32, **changes: Any) -> Any:
    """A random Llama whose logits are far apart, so that its greedy output does not depend on rounding."""
    torch.manual_seed(seed)
    model: Any = LlamaForCausalLM(llama_config(**changes))  # type: ignore[no-untyped-call]
    model.eval()
    with torch.no_grad():
        for parameter in model.parameters():
            if parameter.ndim == 2:
                parameter.mul_(4)
    return model.to(dtype)


def save_tiny_model(folder: Path, text: str) -> Path:
    """Save a random Llama, with a tokenizer for the words of `text`. Its chat template concatenates the messages."""
    words = sorted(set(re.findall(r"\w+|[^\w\s]+", text)))
    numbers = {"<unk>": 0} | {word: index + 1 for index, word in enumerate(words)}
    tokenizer = Tokenizer(WordLevel(numbers, "<unk>"))
    tokenizer.pre_tokenizer = Whitespace()
    make_llama(vocab_size=len(numbers), max_position_embeddings=4096).save_pretrained(folder)
    wrapped: Any = PreTrainedTokenizerFast
    chat = "{% for message in messages %}{{ message['content'] }} {% endfor %}"
    wrapped(tokenizer_object=tokenizer, unk_token="<unk>", pad_token="<unk>", chat_template=chat).save_pretrained(
        folder
    )
    return folder


@cache
def llama() -> Any:
    """A tiny Llama that tests share, and must not modify."""
    return make_llama()


def prompt(tokens: int, seed: int = 1) -> torch.Tensor:
    generator = torch.Generator().manual_seed(seed)
    return torch.randint(3, 512, (1, tokens), generator=generator)


def padded(*prompts: torch.Tensor, pad: int = 0) -> tuple[torch.Tensor, torch.Tensor]:
    """Prompts, each ``[1, tokens]``, as one batch padded on the left, and its attention mask."""
    columns = max(ids.shape[1] for ids in prompts)
    tokens = torch.full((len(prompts), columns), pad)
    mask = torch.zeros_like(tokens)
    for row, ids in enumerate(prompts):
        tokens[row, columns - ids.shape[1] :] = ids[0]
        mask[row, columns - ids.shape[1] :] = 1
    return tokens, mask


class HitStandIn:
    """A fake result of `Mesh.get` that yields its chunks one by one. It raises `AgentUnavailableError` on reaching the
    chunk at index `fail_at`."""

    def __init__(self, views: list[torch.Tensor], fetched: int, fail_at: int | None) -> None:
        self.views = views
        self.fetched = fetched
        self.bytes_moved = sum(view.nbytes for view in views[len(views) - fetched :])
        self.count = len(views)
        self.reason = "complete"
        self.missing = ()
        self.fail_at = fail_at
        self.ran_out = False
        self.released = False

    def __iter__(self) -> Iterator[torch.Tensor]:
        for index, view in enumerate(self.views):
            if index == self.fail_at:
                raise AgentUnavailableError("the agent went away")
            yield view

    def __enter__(self) -> HitStandIn:
        return self

    def __exit__(self, *_: object) -> None:
        self.released = True
        for view in self.views:
            view.fill_(float("nan"))  # NaNs expose any code that reads a chunk after releasing it
        if self.ran_out:
            raise LeaseError("the leases of this hit ran out")


class MeshStandIn:
    """A dict-backed fake of `kvmesh.Mesh`, with only the methods that the transformers engine calls."""

    def __init__(self) -> None:
        self.socket = "/nonexistent/agent.sock"
        self.chunks: dict[bytes, torch.Tensor] = {}
        self.spaces: list[Namespace] = []
        self.deadlines: list[float] = []
        self.rates: list[float | None] = []
        self.ran_out = False
        self.asked: list[int] = []
        self.hits: list[HitStandIn] = []
        self.error: KVMeshError | None = None
        self.fail_at: int | None = None
        self.fetched = 0
        self.promised = 0
        """The number of extra chunks that `lookup` reports as cached, although `get` will not return them."""
        self.closed = False
        self.arena_bytes = 1 << 30
        self.pieces: list[tuple[bytes, bool]] = []
        """The `parent` and `is_transient` arguments of each call to `get`."""

    def lookup(
        self,
        space: Namespace,
        chain: Sequence[bytes],
        *,
        deadline_s: float = 0.5,
        prefill_tokens_per_s: float | None = None,
    ) -> Any:
        if self.error is not None:
            raise self.error
        found = next((index for index, key in enumerate(chain) if key not in self.chunks), len(chain))
        return type("Lookup", (), {"local": found, "chunks": found + self.promised})()

    def get(
        self,
        space: Namespace,
        chain: Sequence[bytes],
        *,
        deadline_s: float,
        prefill_tokens_per_s: float | None = None,
        is_reported: bool = False,
        stall_s: float | None = None,
        parent: bytes = b"",
        is_transient: bool = False,
    ) -> HitStandIn:
        if self.error is not None:
            raise self.error
        self.spaces.append(space)
        self.deadlines.append(deadline_s)
        self.rates.append(prefill_tokens_per_s)
        self.asked.append(len(chain))
        self.pieces.append((parent, is_transient))

        views = []
        for key in chain:
            if key not in self.chunks:
                break
            views.append(self.chunks[key].clone())
        self.hits.append(HitStandIn(views, min(self.fetched, len(views)), self.fail_at))
        self.hits[-1].ran_out = self.ran_out
        return self.hits[-1]

    def report_request(self, *_: Any, **__: Any) -> None:
        """Does nothing: the fake keeps no statistics."""

    def put(self, space: Namespace, chunks: Mapping[bytes, Callable[[torch.Tensor], None]]) -> Any:
        if self.error is not None:
            raise self.error
        stored = 0
        for key, fill in chunks.items():
            if key in self.chunks:
                continue
            view = torch.full(space.tensors["kv"].shape, float("nan"), dtype=getattr(torch, space.dtype))
            fill(view)
            self.chunks[key] = view
            stored += 1
        return type("PutResult", (), {"stored": stored})()

    def close(self) -> None:
        self.closed = True
