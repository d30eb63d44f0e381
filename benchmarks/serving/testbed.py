"""The setup of a run: the number of engines, their model and caches, and the speed of simulated GPUs and links."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final, NamedTuple

from benchmarks.serving.real_bytes import encrypted_bytes_per_s, verified_bytes_per_s

REFERENCE_TOKEN_BYTES: Final = 128 << 10
REFERENCE_TOKENS_PER_S: Final = 5000.0
REFERENCE_LINK_BITS_PER_S: Final = 25e9
"""The network bandwidth of the cluster that ``--pace`` simulates, whose hosts serve Llama 3.1 8B in bfloat16."""
TRANSFER_SHARE: Final = REFERENCE_TOKEN_BYTES * 8 / REFERENCE_LINK_BITS_PER_S * REFERENCE_TOKENS_PER_S
"""The time to transfer a token's KV cache between the simulated hosts, divided by the time to prefill the token."""
REFERENCE_BUS_BYTES_PER_S: Final = 25e9
"""The bandwidth from the host's memory to the GPU."""
REFERENCE_DISK_BYTES_PER_S: Final = 3e9
DISK_TOKENS: Final = 4 << 20
"""The capacity of a host's disk tier, in tokens: 512 GiB of Llama 8B's KV cache."""
REFERENCE_PROMPT_TOKENS: Final = 100_000
"""In long-prompt workloads, the uncached prompt length whose mean prefill rate equals `Pace.tokens_per_s`.

A length is needed because the simulated prefill slows down as the context grows.
"""
REFERENCE_SLOWDOWN: Final = 4 * 32 * 32 * 128 / (2 * 8e9)
"""The growth of attention cost: prefill at position p costs ``1 + p * REFERENCE_SLOWDOWN`` times that at position 0.

A forward pass takes 2N + 4LHQp FLOPs a token, with N parameters, and L layers of H heads of size Q: a third of the
training cost in appendix B of "PaLM: Scaling Language Modeling with Pathways" (Chowdhery et al., 2022).
"""
TINY_TOKEN_BYTES: Final = 256
"""The bytes of KV cache per token in `model.tiny_model`, which serves the workloads with long prompts."""


class Profile(NamedTuple):
    """A workload's server settings with simulated GPUs: cache capacities, speed, and support for long prompts."""

    gpu_tokens: int = 10_240
    """The capacity of each engine's GPU KV cache, in tokens."""
    host_tokens: int = 65_536
    """The capacity of the shared KV cache in each host's memory, in tokens."""
    speed: float = 1.0
    """A multiplier on the speed of the simulated GPUs and network links."""
    has_long_prompts: bool = False
    """If true, engines serve the long-context `model.tiny_model`, and prefill slows down as the context grows.

    They also stream only the first and the last token of a response, since streaming all would saturate two CPU cores.
    """
    zone_hosts: int = 0
    """If not 0, the hosts are in zones of this many. The links are equally fast, and only kvmesh is told of them."""

    def zone_of(self, node: int) -> str:
        """The zone of a host; empty without zones."""
        return f"zone{node // self.zone_hosts}" if self.zone_hosts else ""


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
    """The name of the ``--model`` that runs on real GPUs. If empty, the benchmark's small models run on the CPU."""
    token_bytes: int = 8 << 10
    """The size of one token's KV cache in the model for short prompts."""
    long_prefill_tokens: int = 0
    """vLLM's ``long_prefill_token_threshold`` with simulated GPUs; 0 disables it."""

    def token_bytes_of(self, profile: Profile) -> int:
        """The bytes of KV cache per token in the model that `profile` selects."""
        return TINY_TOKEN_BYTES if profile.has_long_prompts else self.token_bytes

    def shrink_factor(self, profile: Profile) -> float:
        """Llama 8B's KV cache size divided by that of the small model that simulates it; 1 without ``--pace``."""
        return 1.0 if self.pace is None else REFERENCE_TOKEN_BYTES / self.token_bytes_of(profile)

    def timing(self, profile: Profile, *, is_verified: bool = False) -> dict[str, float]:
        """The simulated GPU's step, prefill and copy times, as the fields of `engine.gpu_timing.GpuTiming`.

        `is_verified` reduces the host-to-GPU bandwidth by the cost of kvmesh's checksums.
        """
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
        """The factor that converts a bandwidth of the full-size cluster into that of the scaled-down benchmark."""
        return profile.speed / self.shrink_factor(profile)

    def link_bits_per_s(self, profile: Profile, *, is_encrypted: bool = False) -> float:
        """The bandwidth limit of each simulated host's network link.

        It is scaled down with the KV cache, so that the ratio of transfer to prefill time stays `TRANSFER_SHARE`.
        """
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
