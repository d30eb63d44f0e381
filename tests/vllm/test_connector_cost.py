"""The benchmark of the connector's cost runs, and the connector's threads rarely take the GIL."""

from statistics import median

import pytest

from benchmarks.engines.cost.__main__ import ROOT, WORKLOADS, sample_in_turns
from benchmarks.support.figures import Skip
from benchmarks.support.package_path import LINKS

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(700)]


def test_a_step_of_short_chats_takes_the_workers_gil_under_600_times():
    """That count is steadier than the GIL time, which follows it. With a batch for each two short chunks of a tail,
    and with busy-waiting for the agent, it is about 1,000."""
    try:
        samples = sample_in_turns("8B", {"kvmesh": ("kvmesh", [LINKS, ROOT])})["kvmesh"]
    except Skip as why:
        pytest.skip(str(why))

    assert samples.keys() == WORKLOADS.keys()
    takes = median(sample["worker takes"] for sample in samples["chat"])
    assert 0 < takes < 600
