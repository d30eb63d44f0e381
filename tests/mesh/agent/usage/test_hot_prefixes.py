"""The table of prefixes that save most: its bound, at the sizes of real prompts."""

from random import Random

from kvmesh.agent.usage import hot_prefixes
from kvmesh.agent.usage.hot_prefixes import HotPrefixes


def test_keys_stay_within_their_bound_and_the_best_prefix_keeps_its_own():
    random = Random(1)
    table = HotPrefixes(lambda _key: True)
    shared = [random.randbytes(32) for _ in range(3905)]
    table.hit(shared, len(shared), "m", b"").saved_prefill_s += 10

    for _ in range(300):
        table.hit([*shared, random.randbytes(32)], len(shared) + 1, "m", b"").saved_prefill_s += 1

    kept = [table.keys_of(prefix.key).keys for prefix in table.best(300)]
    assert kept[0] == b"".join(shared)
    assert len(kept) >= hot_prefixes.PREFIXES_TOLD_MAX
    assert sum(map(len, kept)) <= 2 * hot_prefixes.KEYS_BYTES_MAX + len(kept[-1])
