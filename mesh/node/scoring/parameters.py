"""The parameters of the routing rule (`score`), each with the evidence for it.

The figures are ablation ratios: TTFT in `kvmesh replay` without the term, divided by TTFT with it. Each is from the
scenario where the term matters most, given as (workload, nodes, memory). To reproduce them, run
``python -m benchmarks.router.routing_terms``. Terms that a replay does not simulate name the test that fails without
them.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True, kw_only=True)
class RoutingParameters:
    """The defaults are what `kvmesh router`, `route`, ``/select`` and `replay` use."""

    # --- the weights of the terms ------------------------------------------------------------------------------------
    prefill_weight: float = 3.0
    """The weight of prefill time, which also delays later prompts. Ablation: p90 TTFT 1.07x (coding, 8 nodes, ample
    memory)."""
    moving_queue_weight: float = 3.0
    """The weight of the queueing time on an engine that would have to fetch the prefix. A session gains by moving to an
    idle engine, but not by trading one queue for another. Ablation: mean TTFT 1.24x, p90 1.50x (coding, 8 nodes, ample
    memory)."""
    scarce_fetch_weight: float = 3.0
    """The weight of fetch time while memory is short, when the fetched copy evicts other sessions. Ablation: mean TTFT
    1.04x (coding, 8 nodes, scarce memory). Without it, the serving benchmark's ``agents-tight`` computes 0.98 and 1.15
    times as many tokens (seeds 22 and 24)."""
    evicted_share_max: float = 0.25
    """Memory is short if the agents report that more than this share of the prefilled chunks had been evicted.
    Ablation, with memory always counted as short: mean TTFT 1.13x, p90 1.18x (coding, 64 nodes, scarce memory)."""
    gpu_copy_weight: float = 3.0
    """The weight of the time to copy chunks from host memory to a GPU, which also evicts other prompts from that GPU
    (``test_session_stays_on_its_gpu_even_if_another_engine_could_load_it_from_ram``)."""
    crowding_weight: float = 3.0
    """The weight of the GPU copies of later turns: one of the whole prompt for each KV cache that the engine's other
    sessions fill (``test_new_session_avoids_an_engine_whose_sessions_are_between_turns``)."""
    decode_tokens: float = 256
    """An open request counts as this many queued tokens, about one response: it slows all others, and will be followed
    by its next turn. Ablation: mean TTFT 1.17x, p90 1.25x (coding, 64 nodes, scarce memory)."""

    # --- bursts and ties ---------------------------------------------------------------------------------------------
    burst_share: float = 0.5
    """If an engine is already prefilling more than this fraction of a prompt, the prompt goes to that engine regardless
    of its number of open requests
    (``test_queued_requests_stay_with_the_node_that_prefills_their_prefix``)."""
    tie_share: float = 0.01
    tie_s: float = 0.001
    """Scores within `tie_s` seconds or the fraction `tie_share` of the lowest are tied: measured rates are no more
    precise. Ties are broken at random; otherwise simultaneous prompts would all go to the first engine
    (``test_cold_start_is_spread_randomly_over_engines``)."""
    tie_fetch_share: float = 0.5
    """An engine loses a tie if it would have to fetch more than this fraction of the prompt
    (``test_mostly_cached_prompt_stays_on_its_holder_even_if_fetching_is_cheap``)."""
    move_gain_tokens_min: float = 1024
    """A conversation moves to a node that must fetch it only to gain more than the prefill of this many tokens. A
    smaller gain is within the error of the expected TTFT (``test_short_chat_moves_only_for_a_clear_gain``)."""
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
    """The round-trip time that each fetch adds, within one data center."""

    # --- large fleets (`shortlist`) ----------------------------------------------------------------------------------
    compared_engines_max: int = 32
    """In a fleet with more engines than this, only a shortlist is scored."""
    holders_compared: int = 4
    idlest_compared: int = 6
    random_compared: int = 4


DEFAULT: Final = RoutingParameters()
