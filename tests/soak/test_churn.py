"""A short run of the soak under churn. It is too short for trends, and for disks to fill."""

import pytest

from tests.soak.churn import churn


@pytest.mark.cluster
@pytest.mark.slow  # runs real processes for four days of churn
@pytest.mark.timeout(1500)  # three minutes on idle cores, and over eight beside other work
def test_short_churn_has_no_failed_purge_and_no_error(tmp_path):
    trends, findings = churn(tmp_path, 40, seed=0, report=print)
    print(trends.table())

    assert [finding for finding in findings if "proves nothing" not in finding] == []
