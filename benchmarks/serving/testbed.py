"""The setup of a run: the number of engines, their model and caches, and the speed of simulated GPUs and links."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final, NamedTuple

from benchmarks.serving.real_bytes import encrypted_bytes_per_s, verified_bytes_per_s

REFERENCE_TOKEN_BYTES: Final = 128 << 10
REFERENCE_TOKENS_PER_S: Final = 5000.0
REFERENCE_LINK_BITS_PER_S: Final = 25e9
"""A paced run stands for Llama 3.1 8B in bfloat16, on hosts with this link."""
TRANSFER_SHARE: Final = REFERENCE_TOKEN_BYTES * 8 / REFERENCE_LINK_BITS_PER_S * REFERENCE_TOKENS_PER_S
"""A token's transfer time on the reference hosts, as a share of its prefill time."""
REFERENCE_BUS_BYTES_PER_S: Final = 25e9
"""The bandwidth from the host's memory to the GPU."""
REFERENCE_DISK_BYTES_PER_S: Final = 3e9
DISK_TOKENS: Final = 4 << 20
"""The size of a host's disk, in the systems that have one: 512 GiB."""
REFERENCE_PROMPT_TOKENS: Final = 100_000
"""Where prefill slows down with the position, `Pace.tokens_per_s` is the mean rate of a cold prompt of this length."""
REFERENCE_SLOWDOWN: Final = 4 * 32 * 32 * 128 / (2 * 8e9)
"""The token at position p costs 1 + p times this as much as the first. A forward pass takes 2N + 4LHQp FLOPs a token,
with N parameters, and L layers of H heads of size Q: a third of the training cost in appendix B of "PaLM: Scaling
Language Modeling with Pathways" (Chowdhery et al., 2022)."""
TINY_TOKEN_BYTES: Final = 256
"""The KV cache of a token in the model for long prompts."""


class Profile(NamedTuple):
    """How the servers of a paced run are set up for a workload."""

    gpu_tokens: int = 10_240
    """The size of an engine's own cache."""
    host_tokens: int = 65_536
    """The size of a host's part of the shared cache."""
    speed: float = 1.0
    """A factor on the speed of the GPUs and the links."""
    has_long_prompts: bool = False
    """If true, the tiny model runs, prefill slows down with the position, and only the first and the last token of a
    response are streamed: streaming all would saturate two cores."""


class Pace(NamedTuple):
    """The timing of a simulated GPU: a step takes `step_s`, plus its tokens at `tokens_per_s`."""

    step_s: float = 0.02
    tokens_per_s: float = REFERENCE_TOKENS_PER_S

    @classmethod
    def parse(cls, text: str) -> Pace:
        """Parse ``STEP_MS,TOKENS_PER_S``. Raises `ValueError`."""
        step_ms, tokens_per_s = map(float, text.split(","))
        if not (0 < step_ms < math.inf and 0 < tokens_per_s < math.inf):
            raise ValueError(text)
        return cls(step_ms / 1000, tokens_per_s)


@dataclass(frozen=True, slots=True)
class Testbed:
    """The engines and the model of a run. Only runs with equal testbeds can be compared."""

    engines: int = 2
    pace: Pace | None = None
    model: str = ""
    """The name of the user's model, which runs on GPUs. Empty: the benchmark's own, on the CPU."""
    token_bytes: int = 8 << 10
    """The size of one token's KV cache in the model for short prompts."""
    long_prefill_tokens: int = 0
    """vLLM's ``long_prefill_token_threshold`` in a paced run; 0 is none."""

    def token_bytes_of(self, profile: Profile) -> int:
        """The KV cache of a token in the model that serves a profile."""
        return TINY_TOKEN_BYTES if profile.has_long_prompts else self.token_bytes

    def shrink_factor(self, profile: Profile) -> float:
        """How many real bytes of KV cache a byte of the run stands for."""
        return 1.0 if self.pace is None else REFERENCE_TOKEN_BYTES / self.token_bytes_of(profile)

    def timing(self, profile: Profile, *, is_verified: bool = False) -> dict[str, float]:
        """The fields of `engine.gpu_timing.GpuTiming`. `is_verified`: loads pay for kvmesh's checksums."""
        assert self.pace is not None
        slowdown = REFERENCE_SLOWDOWN if profile.has_long_prompts else 0.0
        token_s = 1 / (self.pace.tokens_per_s * profile.speed)
        bus_bytes_per_s = verified_bytes_per_s(REFERENCE_BUS_BYTES_PER_S) if is_verified else REFERENCE_BUS_BYTES_PER_S

        return {
            "step_s": self.pace.step_s / profile.speed,
            "decode_token_s": token_s,
            "first_token_s": token_s / (1 + slowdown * REFERENCE_PROMPT_TOKENS / 2),
            "slowdown": slowdown,
            "copy_token_s": REFERENCE_TOKEN_BYTES / (bus_bytes_per_s * profile.speed),
        }

    def bandwidth_share(self, profile: Profile) -> float:
        """A bandwidth of the run, divided by the real one that it stands for."""
        return profile.speed / self.shrink_factor(profile)

    def link_bits_per_s(self, profile: Profile, *, is_encrypted: bool = False) -> float:
        """Each host's link in a paced run. The model's KV cache is small, so a slower link keeps `TRANSFER_SHARE`."""
        assert self.pace is not None
        bits_per_s = REFERENCE_LINK_BITS_PER_S * self.pace.tokens_per_s / REFERENCE_TOKENS_PER_S
        if is_encrypted:
            bits_per_s = 8 * encrypted_bytes_per_s(bits_per_s / 8)
        return bits_per_s * self.bandwidth_share(profile)

    def __str__(self) -> str:
        if self.pace is None:
            return f"{self.engines} vLLM servers, {f'{self.model} on GPUs' if self.model else 'on the CPU'}"
        return (
            f"{self.engines} vLLM servers. Their GPUs are simulated: {self.pace.step_s * 1000:g} ms a step, and "
            f"{self.pace.tokens_per_s:,g} tokens/s of prefill. Bytes and links are shrunk alike: at 25 Gbit/s a "
            f"transfer takes {TRANSFER_SHARE:.2f} of the prefill time"
        )
