import pytest

from tests.days.fleet import open_fleet
from tests.mesh.engines.vllm.interface import connector
from tests.support import lockstep

__all__ = ["connector"]


@pytest.fixture
def fleet(connector, tmp_path_factory):
    """An empty `AgingFleet`, in the process of a test with the mark ``lockstep``."""
    if lockstep.scheduler is None:
        yield None
        return

    with open_fleet(tmp_path_factory.mktemp("d")) as fleet:
        yield fleet
