"""When the scheduler gives up on the lookups of a stalled agent."""

from kvmesh.engines.rate import PrefillRate
from kvmesh.engines.vllm.scheduler.lookup.prefix_lookup import PrefixLookup
from kvmesh.engines.vllm.scheduler.request_lookups import LookupWait


def test_timeout_of_a_short_prompt_does_not_end_the_lookup_of_a_long_one():
    now = 0.0
    wait = LookupWait(lambda: now)
    rate = PrefillRate()
    rate.assume(3000.0)

    def lookup(tokens):
        return PrefixLookup(range(tokens), (), dict, rate, hit_tokens_max=None, asked_at=now)

    short, long = lookup(600), lookup(100_000)
    now = 0.8
    assert wait.gives_up(short, 0)
    assert not wait.gives_up(long, 0)
    assert wait.gives_up(lookup(600), 0), "another short prompt does not wait for the hung agent"

    now = 60.0
    assert wait.gives_up(long, 0)
    assert wait.gives_up(lookup(100_000), 0)

    short.done.set()
    assert not wait.gives_up(lookup(600), 0)
