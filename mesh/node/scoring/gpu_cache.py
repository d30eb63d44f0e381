"""A router's model of one engine's own KV cache: what its open requests occupy, and what LRU eviction has left.

This is the router's only record of which chunk keys went where. Unlike the cluster index, it also covers prompts
that are still being prefilled, and engines that have no agent.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, OrderedDict
from collections.abc import Container, Sequence

from kvmesh.node.scoring.prompt import ChunkedPrompt


class GpuCache:
    """The chunks in one engine's GPU cache, estimated from this router's requests alone. No I/O."""

    def __init__(self) -> None:
        self.used_tokens = 0
        """The tokens of the open requests' prompts. A shared prefix counts once."""
        self.used: Counter[bytes] = Counter()
        """The number of open requests that use each chunk."""
        self._unused: OrderedDict[bytes, None] = OrderedDict()
        """The cached chunks that no open request uses, in the order of eviction."""

    def __contains__(self, key: bytes) -> bool:
        return key in self.used or key in self._unused

    def add(self, prompt: ChunkedPrompt, capacity_tokens: float) -> None:
        """Add the prompt of a request that begins, and evict what does not fit."""
        self.used_tokens += self.needed_tokens(prompt)
        self.used.update(prompt.keys)
        for key in prompt.keys:
            self._unused.pop(key, None)
        self.evict(capacity_tokens, prompt.chunk_tokens)

    def evict(self, capacity_tokens: float, chunk_tokens: int) -> None:
        """Evict the unused chunks that do not fit beside the open requests."""
        while self._unused and self.used_tokens + len(self._unused) * chunk_tokens > capacity_tokens:
            self._unused.popitem(last=False)

    def end(self, prompt: ChunkedPrompt, *, is_cached: bool) -> None:
        """Release the prompt of a request that ends. As in vLLM, the end of its prompt is evicted first."""
        for key in reversed(prompt.keys):
            if users := self.used.pop(key) - 1:
                self.used[key] = users
            elif is_cached:
                self._unused[key] = None
        self.used_tokens -= self.needed_tokens(prompt)

    def clear(self) -> None:
        """Forget the unused chunks, since the engine may have restarted."""
        self._unused.clear()

    def needed_tokens(self, prompt: ChunkedPrompt) -> int:
        """The extra cache tokens that a prompt needs: its length minus the prefix that it shares with open requests."""
        return prompt.tokens - _prefix_end(prompt.keys, self.used) * prompt.chunk_tokens

    def cached_chunks(self, keys: Sequence[bytes]) -> int:
        """How many leading chunks the engine need not load."""
        return _prefix_end(keys, self._unused, _prefix_end(keys, self.used))


def _prefix_end(keys: Sequence[bytes], held: Container[bytes], start: int = 0) -> int:
    if start == len(keys) or keys[start] not in held:
        return start
    return bisect_left(keys, True, start, key=lambda key: key not in held)
