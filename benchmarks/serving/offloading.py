"""The deployment of vLLM's own ``OffloadingConnector``, which shares nothing between hosts."""

from __future__ import annotations

from benchmarks.serving.systems import Connector, Deployment


class OffloadingDeployment(Deployment):
    """Each engine offloads to its host's memory. With simulated GPUs, `engine.paced_offloading` makes the copies."""

    def prepare(self, system: str) -> list[str]:
        self._reset_engines(reset_external=True)
        self._on_each_engine(lambda url, _: self._wait_until_offloading(url))
        return self.engines

    def _start_cache(self, node: int) -> Connector:
        settings: dict[str, object] = {"cpu_bytes_to_use": self._pool_bytes, "self_describing_kv_events": True}
        if self._installation.testbed.pace is not None:
            settings |= {"spec_name": "PacedSpec", "spec_module_path": "paced_offloading"}
        return {"kv_connector": "OffloadingConnector", "kv_connector_extra_config": settings}, {}
