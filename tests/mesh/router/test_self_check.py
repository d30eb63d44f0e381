"""The warnings of the router's self-check."""

import pytest

from kvmesh.router.engines.self_check import LASTING_REQUESTS_MIN, SelfCheck
from kvmesh.router.statistics import FALLBACKS


@pytest.mark.parametrize("cause", FALLBACKS)
def test_each_cause_of_load_only_routing_has_a_warning(cause):
    check = SelfCheck()
    for _ in range(LASTING_REQUESTS_MIN):
        check.count("blind", cause)

    [warning] = check.document()["warnings"]
    assert warning.startswith("many requests are routed by load only: ")
