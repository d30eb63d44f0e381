"""A plain LRU cache, the baseline for cache hits in the steady-state test. It shares no code with the agent's store."""

from collections import OrderedDict

PAGE = 4096


class PlainLru:
    def __init__(self, capacity_bytes):
        self._capacity_bytes = capacity_bytes
        self._sizes = OrderedDict()
        self._used_bytes = 0

    def __contains__(self, key):
        return key in self._sizes

    def __iter__(self):
        """The keys, the most recently used first."""
        return reversed(self._sizes)

    def resize(self, capacity_bytes):
        self._capacity_bytes = capacity_bytes
        while self._used_bytes > self._capacity_bytes:
            self._used_bytes -= self._sizes.popitem(last=False)[1]

    def put(self, key, size_bytes):
        self.remove([key])
        self._sizes[key] = -(-size_bytes // PAGE) * PAGE
        self._used_bytes += self._sizes[key]
        self.resize(self._capacity_bytes)

    def use(self, keys):
        """Mark `keys` as recently used, the first of them most recently."""
        for key in reversed(keys):
            if key in self._sizes:
                self._sizes.move_to_end(key)

    def remove(self, keys):
        for key in keys:
            self._used_bytes -= self._sizes.pop(key, 0)
