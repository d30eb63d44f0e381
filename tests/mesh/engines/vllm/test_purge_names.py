"""Each vLLM release has what kvmesh reads and wraps in order to follow purges."""

import ast
import re

import pytest

from kvmesh.engines.vllm.purging.prefix_cache import LOOKUPS, POOL_METHODS
from tests.mesh.engines.engine_source import every_release

USED = {
    "KVCacheManager": " ".join([*LOOKUPS, "block_pool coordinator"]),
    "KVCacheCoordinator": "single_type_managers",
    "SingleTypeKVCacheManager": "block_pool",
    "BlockPool": "blocks evict_blocks",
    "KVCacheBlocks": "blocks",
    "KVCacheBlock": "block_id block_hash",
    "Scheduler": "encoder_cache_manager",
    "EncoderCacheManager": "allocate check_and_update_cache cached freeable freed num_free_slots num_embeds_by_hash",
    "EncoderDecoderCacheManager": "allocate",
}

pytestmark = pytest.mark.slow  # they read vLLM's source


def methods_of(release, path, owner):
    module = ast.parse((release.folder / path).read_text())
    [node] = [node for node in module.body if getattr(node, "name", None) == owner]
    return {method.name: method for method in node.body if isinstance(method, ast.FunctionDef)}


def parameters_of(method, count):
    return tuple(argument.arg for argument in method.args.args[1 : 1 + count])


@every_release("vllm")
def test_release_has_every_name(release):
    missing = [
        f"{owner}.{name}" for owner in USED for name in USED[owner].split() if name not in release.members(owner)
    ]
    assert not missing
    assert "__slots__" not in release.members("Request") | release.members("Scheduler")


@every_release("vllm")
def test_only_the_wrapped_methods_give_a_block_a_hash(release):
    methods = methods_of(release, "v1/core/block_pool.py", "BlockPool")
    inserting = {name for name, method in methods.items() if "._insert_block_hash(" in ast.unparse(method)}
    assert {name: parameters_of(methods[name], len(POOL_METHODS.get(name, ()))) for name in inserting} == POOL_METHODS

    core = (text for path, text in release.texts.items() if path.parts[:2] == ("v1", "core"))
    assert len(re.findall(r"cached_block_hash_to_block\.insert\(", "".join(core))) == 1


@every_release("vllm")
def test_scheduler_gets_its_hits_only_from_the_wrapped_lookups(release):
    scheduler = (release.folder / "v1/core/sched/scheduler.py").read_text()
    calls = re.findall(r"\.(get_computed_blocks\w*|find_longest_cache_hit\w*)\(\s*(\w+)[,)\s]", scheduler)
    assert set(calls) == {(name, "request") for name in LOOKUPS}

    methods = methods_of(release, "v1/core/kv_cache_manager.py", "KVCacheManager")
    assert all(ast.unparse(methods[name].returns).startswith("tuple[KVCacheBlocks,") for name in LOOKUPS)
