"""The serving benchmark's models: small Llamas with random weights and SmolLM2's tokenizer."""

from __future__ import annotations

import json
import tempfile
from pathlib import Path
from typing import Any

from kvmesh.tools.demo.model import REPOSITORY, cache_folder

LONG_CONTEXT_TOKENS = 196_608


def small_model() -> Path:
    """The folder of the model for short prompts. Its KV cache takes 8 KiB a token."""
    return _random_llama(layers=4, hidden_size=256, heads=4, context_tokens=8192)


def tiny_model() -> Path:
    """The folder of the model for long prompts. Its KV cache takes `testbed.TINY_TOKEN_BYTES` a token."""
    return _random_llama(layers=1, hidden_size=32, heads=1, context_tokens=LONG_CONTEXT_TOKENS)


def _random_llama(*, layers: int, hidden_size: int, heads: int, context_tokens: int) -> Path:
    """The folder of a Llama with random weights. The first call creates it, and downloads the tokenizer."""
    folder = cache_folder() / f"random-llama-{layers}x{hidden_size}"
    if folder.is_dir():
        return folder

    import huggingface_hub
    import torch
    import transformers

    library: Any = transformers  # transformers is mostly untyped
    try:
        tokenizer = library.AutoTokenizer.from_pretrained(REPOSITORY, cache_dir=cache_folder() / "huggingface/hub")
    finally:
        huggingface_hub.close_session()

    config = library.LlamaConfig(
        vocab_size=len(tokenizer), hidden_size=hidden_size, intermediate_size=4 * hidden_size,
        num_hidden_layers=layers, num_attention_heads=heads, num_key_value_heads=heads,
        max_position_embeddings=context_tokens, initializer_range=0.1,
        bos_token_id=tokenizer.bos_token_id, eos_token_id=tokenizer.eos_token_id,
    )  # fmt: skip

    with tempfile.TemporaryDirectory(dir=folder.parent) as scratch, torch.random.fork_rng():
        torch.manual_seed(1)
        made = Path(scratch) / "model"
        library.LlamaForCausalLM(config).save_pretrained(made)
        tokenizer.save_pretrained(made)
        made.rename(folder)  # atomic, so an interrupted call leaves no partial model
    return folder


def token_bytes(folder: Path) -> int:
    """The bytes of KV cache per token for the model in `folder`, assuming a 16-bit dtype and full attention.

    Raises `ValueError` if the folder has no usable ``config.json``.
    """
    try:
        config = json.loads((folder / "config.json").read_bytes())
        text = config.get("text_config", config)
        heads = text["num_attention_heads"]
        head_size = text.get("head_dim") or text["hidden_size"] // heads
        return int(text["num_hidden_layers"] * text.get("num_key_value_heads", heads) * head_size * 2 * 2)
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise ValueError(f"{folder} is not the folder of a downloaded model: {error}") from None
