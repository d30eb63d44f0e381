"""The parameters of the routing rule (`score`), each with the evidence for it.

The numbers are TTFT in `kvmesh replay` without the term, divided by TTFT with it, in the case where it matters most:
``python -m benchmarks.routing_terms``. Terms that a replay does not simulate name the test that fails without them.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True, kw_only=True)
class RoutingParameters:
    """The defaults are what `kvmesh router`, `route`, ``/select`` and `replay` use."""

    # --- the weights of the terms ------------------------------------------------------------------------------------
    prefill_weight: float = 3.0
    """A prefill also delays the prompts after it. p90 1.07 (coding, 8 nodes, ample memory)."""
    moving_queue_weight: float = 3.0
    """Weighs the queue of an engine that would have to fetch: a session gains from an idle engine, but not from
    changing one queue for another. Mean 1.24, p90 1.50 (coding, 8, ample)."""
    scarce_fetch_weight: float = 3.0
    """Weighs a fetch while memory is short, since its copy evicts other sessions. Mean 1.04 (coding, 8, short)."""
    evicted_share_max: float = 0.25
    """Memory is short if the agents report that more than this share of the prefilled chunks had been evicted.
    If it always counts as short: mean 1.13, p90 1.18 (coding, 64, short)."""
    gpu_copy_weight: float = 3.0
    """Weighs a load from the host's memory, which also evicts other prompts from that GPU
    (``test_a_conversation_stays_in_its_gpu_though_its_host_has_it``)."""
    decode_tokens: float = 256
    """An open request counts as this many queued tokens, about one response: it slows all others, and will be followed
    by its next turn. Mean 1.17, p90 1.25 (coding, 64, short)."""

    # --- bursts and ties ---------------------------------------------------------------------------------------------
    burst_share: float = 0.5
    """If more of a prompt than this is being prefilled somewhere, it stays there, whatever the open requests
    (``test_queued_requests_stay_with_the_node_that_prefills_their_prefix``)."""
    tie_share: float = 0.01
    tie_s: float = 0.001
    """Scores that differ by less than one of these are equal: no measured rate is more exact. A random one is chosen,
    or prompts that arrive together would all go to the first (``test_cold_start_is_spread_randomly_over_engines``)."""
    tie_fetch_share: float = 0.5
    """A tie goes to no engine that would fetch more of the prompt than this
    (``test_a_conversation_stays_though_fetching_it_would_cost_next_to_nothing``)."""
    rate_noise_share: float = 0.25
    """Identical engines measure prefill rates this far apart, so a rate within this share of the best counts as equal
    (``test_a_prompt_leaves_its_holder_only_for_a_clearly_faster_engine``)."""

    # --- what is assumed until it is measured -------------------------------------------------------------------------
    prefill_tokens_per_s: float = 12_000.0
    """Llama 3.3 70B on two H100, as in `kvmesh replay`."""
    link_bytes_per_s: float = 1e9
    """10 Gbit/s, unless other paths were measured to be faster."""
    disk_bytes_per_s: float = 2e9
    """One NVMe drive."""
    bus_bytes_per_s: float = 25e9
    """From a host's memory to one GPU: PCIe 4."""
    rtt_s: float = 0.001
    """The round trip before a fetch, within one site."""

    # --- large fleets (`shortlist`) ----------------------------------------------------------------------------------
    compared_engines_max: int = 32
    """In a fleet with more engines than this, only a shortlist is scored."""
    holders_compared: int = 4
    idlest_compared: int = 6
    random_compared: int = 4


DEFAULT: Final = RoutingParameters()
