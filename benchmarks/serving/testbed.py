"""What a run's engines are: how many, with which model, and at what pace."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final, NamedTuple

REFERENCE_TOKEN_BYTES: Final = 128 << 10
REFERENCE_TOKENS_PER_S: Final = 5000.0
REFERENCE_LINK_BITS_PER_S: Final = 25e9
"""A paced run stands for Llama 3.1 8B in bfloat16, on hosts with this link."""
TRANSFER_SHARE: Final = REFERENCE_TOKEN_BYTES * 8 / REFERENCE_LINK_BITS_PER_S * REFERENCE_TOKENS_PER_S
"""There, a token's transfer takes this share of its prefill time."""
REFERENCE_BUS_BYTES_PER_S: Final = 25e9
"""From the host's memory to the GPU."""


class Scale(NamedTuple):
    """How many real ones a token, a second and a decode step of a paced run stand for."""

    tokens: int = 1
    seconds: float = 1.0
    steps: int = 1


class Pace(NamedTuple):
    """The timing of a simulated GPU: a step takes `step_s`, plus its tokens at `tokens_per_s`."""

    step_s: float = 0.02
    tokens_per_s: float = REFERENCE_TOKENS_PER_S

    @classmethod
    def parse(cls, text: str) -> Pace:
        """From ``STEP_MS,TOKENS_PER_S``. Raises `ValueError`."""
        step_ms, tokens_per_s = map(float, text.split(","))
        if not (0 < step_ms < math.inf and 0 < tokens_per_s < math.inf):
            raise ValueError(text)
        return cls(step_ms / 1000, tokens_per_s)


@dataclass(frozen=True, slots=True)
class Testbed:
    """Runs can be compared only if this is equal."""

    engines: int = 2
    pace: Pace | None = None
    model: str = ""
    """The name of the user's model, which runs on GPUs. Empty: the benchmark's own, on the CPU."""
    token_bytes: int = 8 << 10
    """Of the model's KV cache."""
    long_prefill_tokens: int = 0
    """vLLM's ``long_prefill_token_threshold`` in a paced run; 0 is none."""

    def timing(self, scale: Scale) -> dict[str, float]:
        """What the servers of a paced run need to know, in its units."""
        assert self.pace is not None
        bandwidth_share = self.token_bytes / REFERENCE_TOKEN_BYTES * scale.seconds / scale.tokens
        return scale._asdict() | {
            "step_s": self.pace.step_s * scale.steps / scale.seconds,
            "tokens_per_s": self.pace.tokens_per_s * scale.seconds / scale.tokens,
            "decode_share": scale.steps / scale.tokens,
            "copy_s": self.token_bytes / (REFERENCE_BUS_BYTES_PER_S * bandwidth_share),
            "bandwidth_share": bandwidth_share,
        }

    @property
    def link_bits_per_s(self) -> float | None:
        """Each host's link in a paced run. The model's KV cache is small, so a slower link keeps `TRANSFER_SHARE`."""
        return None if self.pace is None else self.token_bytes * 8 * self.pace.tokens_per_s / TRANSFER_SHARE

    def __str__(self) -> str:
        if self.pace is None:
            return f"{self.engines} vLLM servers, {f'{self.model} on GPUs' if self.model else 'on the CPU'}"
        return (
            f"{self.engines} vLLM servers, GPUs simulated by their timing: {self.pace.step_s * 1000:g} ms a step and "
            f"{self.pace.tokens_per_s:,g} tokens/s. At 25 Gbit/s a transfer takes "
            f"{TRANSFER_SHARE:.2f} of the prefill time"
        )
