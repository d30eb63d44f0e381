"""Environment variables that change the cached bytes change the namespace, and no new one goes unnoticed."""

import re
from types import SimpleNamespace as Fields

import pytest
import torch

from kvmesh.engines import format_variables as variables
from kvmesh.engines.sglang import identity as sglang_identity
from kvmesh.engines.vllm import identity as vllm_identity
from kvmesh.engines.vllm.kinds import kinds_of
from tests.mesh.engines.engine_source import every_release, releases
from tests.mesh.engines.harmless_variables import HARMLESS
from tests.mesh.engines.vllm.configs import attention, cache_config_of, config_of

IN_NAMESPACE = {
    "sglang": {**variables.SGLANG, **variables.SGLANG_INDEXER, **variables.SGLANG_AITER},
    "vllm": {**variables.VLLM, **variables.VLLM_STATES},
}
WRITES_CACHE = {
    "sglang": r"\b(set_\w*(kv|index_k|key|k_scale)\w*_buffer\w*|get_index_k_with_scale_buffer|store_cache"
    r"|fused_store\w*|Mamba2StateDType|class \w+Pool(Host)?)\b",
    "vllm": r"\b(reshape_and_cache\w*|concat_and_cache\w*|do_kv_cache_update|\w*k_quant_and_cache\w*"
    r"|get_conv_state_layout|is_shuffle_kv_cache_enabled)\b",
}
SEARCHED = {
    "sglang": r"srt/(mem_cache/(?!storage)|layers/(attention|rotary|radix)|models|hardware_backend|configs)",
    "vllm": r"v1/attention|v1/worker|model_executor|models|_aiter_ops|_custom_ops",
}
READ = re.compile(
    r"""(?:envs\.|_env_var\(\s*["']|environ\.get\(\s*["']|getenv\(\s*["']|environ\[["'])([A-Z][A-Z0-9_]+)"""
)


def read_by_writers(release):
    """The environment variables that are read by the engine's modules that write the KV cache."""
    engine = release.engine
    texts = (text for path, text in release.texts.items() if re.match(SEARCHED[engine], str(path)))
    return {name for text in texts if re.search(WRITES_CACHE[engine], text) for name in READ.findall(text)}


def sglang_layout(kind):
    pool = Fields(layout="page_first", dtype=torch.bfloat16)
    config = Fields(pp_size=1, attn_cp_size=1)
    return sglang_identity._layout(config, "1.0.1", Fields(pool=pool, kind=kind), "kv")


def vllm_layout(folder, **spec):
    [kind] = kinds_of(cache_config_of(attention(**spec)))
    pages = Fields(device=torch.device("cpu"))
    return vllm_identity._layout(config_of(folder), kind, pages, "0.32.0", "ANY", "")


@pytest.mark.parametrize("name", [*variables.SGLANG, *variables.SGLANG_INDEXER])
def test_non_default_sglang_env_var_changes_namespace_layout(monkeypatch, name):
    default = IN_NAMESPACE["sglang"][name]
    before = sglang_layout("DSAIndexerPoolHost")

    monkeypatch.setenv(name, {"0": "False", "1": "true"}.get(default, default))
    assert (
        sglang_layout("DSAIndexerPoolHost") == before == "sglang 1.0.1 kv DSAIndexerPoolHost page_first layers 0-None"
    )

    monkeypatch.setenv(name, "0" if default == "1" else "1")
    assert sglang_layout("DSAIndexerPoolHost") != before
    assert (name in sglang_layout("MLATokenToKVPoolHost")) == (name in variables.SGLANG)


def test_dsa_indexer_layout_on_amd_depends_on_gpu_architecture_and_aiter(monkeypatch):
    attention_layout, indexer_layouts = sglang_layout("MLATokenToKVPoolHost"), set()
    monkeypatch.setattr(torch.version, "hip", "7.0")
    monkeypatch.setattr(torch.cuda, "current_device", lambda: 0)

    for architecture in ("gfx942:sramecc+:xnack-", "gfx942:sramecc-", "gfx950:sramecc+"):
        monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _, name=architecture: Fields(gcnArchName=name))
        for uses_aiter in "01":
            monkeypatch.setenv("SGLANG_USE_AITER", uses_aiter)
            indexer_layouts.add(sglang_layout("DSAIndexerPoolHost"))
            assert sglang_layout("MLATokenToKVPoolHost") == attention_layout

    assert len(indexer_layouts) == 4


@pytest.mark.parametrize("name", IN_NAMESPACE["vllm"])
def test_non_default_vllm_env_var_changes_namespace_layout(monkeypatch, tmp_path, name):
    state = {"shapes": [(4, 4)], "dtypes": [torch.float32]}
    before = vllm_layout(tmp_path, **state)

    monkeypatch.setenv(name, IN_NAMESPACE["vllm"][name].upper())
    assert vllm_layout(tmp_path, **state) == before

    monkeypatch.setenv(name, "1")
    assert vllm_layout(tmp_path, **state) == f"{before} {name}=1"
    assert (name in vllm_layout(tmp_path)) == (name in variables.VLLM)


@pytest.mark.slow  # it reads an engine's source
@every_release("vllm", "sglang")
def test_env_vars_read_by_kv_cache_writers_are_in_namespace_or_listed_harmless(release):
    found = read_by_writers(release)
    prefix = f"{release.engine.upper()}_"
    unknown = {
        name
        for name in found - IN_NAMESPACE[release.engine].keys()
        if name.removeprefix(prefix) not in HARMLESS[release.engine]
    }

    assert found & {"SGLANG_DISABLE_DSA_INDEXER_FUSION", "VLLM_SSM_CONV_STATE_LAYOUT"}
    assert not unknown, "add them to mesh/engines/format_variables.py, or to tests/mesh/engines/harmless_variables.py"


@pytest.mark.slow  # it reads an engine's source
@every_release("vllm", "sglang")
def test_listed_env_var_defaults_match_engine_source(release):
    source = (release.folder / ("envs.py" if release.engine == "vllm" else "srt/environ.py")).read_text()
    spellings = {"False": "0", "True": "1", "None": "", "": ""}

    for name, default in IN_NAMESPACE[release.engine].items():
        declared = re.search(rf"^    {name}(?: = Env\w+\(|: .* = )\"?([\w]*)", source, re.MULTILINE)
        # VLLM declares the state layout's default as None, which means SD.
        if declared and name not in variables.VLLM_STATES:
            assert spellings.get(declared[1], declared[1]) == default, name


@pytest.mark.slow  # it reads the source of all releases
@pytest.mark.parametrize("engine", IN_NAMESPACE)
def test_every_listed_env_var_exists_in_some_engine_release(engine):
    own = [release for release in releases() if release.engine == engine]
    if len(own) < 2:
        pytest.skip("this needs all supported releases: make test-releases")

    source = "".join(text for release in own for text in release.texts.values())
    assert [name for name in IN_NAMESPACE[engine] if name not in source] == []
