"""How much of the 1 TiB that the guide recommends for eight H100 a worker registers, beside vLLM's own sizing."""

import re

from tests.cuda.hosts import ROOT

SETTING = r"[Ss]et `?(--gpu-memory-utilization) (0\.\d+)"


def test_settings_of_the_guide_and_of_the_warning_register_all(hosts):
    agent = hosts.agent("a")

    def register(*flags):
        engine = hosts.hollow(agent, "llama", *flags, SOFTCUDA_MEMORY_MIB="81559")
        engine.wait_ready()
        [sizes_gib] = engine.probe("register_a_tebibyte")
        engine.stop()
        print(*flags, sizes_gib)
        return sizes_gib

    default = register()
    assert default["registered"] == 192

    for advice in (hosts.engines[0].log, (ROOT / "docs/vllm.md").read_text()):
        advised = register(*re.search(SETTING, advice).groups())
        assert advised["registered"] == 1024
        assert advised["kv_cache"] >= default["kv_cache"] - 4
        assert advised["free"] >= default["free"], "vLLM keeps its room for activations"
