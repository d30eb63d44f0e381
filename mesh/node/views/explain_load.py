"""The *explain* query for an engine's load: finds the engine's terms, and the prompt's chains in all its namespaces.

`load_prediction` decides, and `explain` builds the response. A process that is no agent has no engine and no measured
bandwidth, so it reports what an engine could load if time did not matter. Runs on the event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from typing import Final

import msgspec
import numpy as np

from kvmesh.base.errors import CallerError
from kvmesh.cost.estimates import FetchRequest
from kvmesh.cost.load_policy import LoadPolicy
from kvmesh.discovery.driver import Discovery
from kvmesh.keys import descriptions
from kvmesh.keys.heads import common_fields, has_pages, head_bytes_range, writer_shards
from kvmesh.keys.namespace import Namespace
from kvmesh.keys.namespace_set import NamespaceSet
from kvmesh.keys.prompts import SGLANG_LAYOUT, salted_chain, with_salt
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.node.views.explain import Explainer
from kvmesh.node.views.load_prediction import Chain, ChainEstimate, LoadPredictor
from kvmesh.node.views.local_agent import LocalCache
from kvmesh.protocol.engine_report import LoadTerms
from kvmesh.protocol.queries.calls import ASK_TIMEOUT_S
from kvmesh.protocol.queries.views import ExplainLoadQuery, ExplainQuery
from kvmesh.protocol.responses.explain import ExplainResponse

EXPLAINED_KEYS_MAX: Final = 1 << 18
"""The most chunks in all namespaces together: a million tokens in 64 namespaces."""


class LoadExplainer:
    """Answers one `ExplainLoadQuery`. `load`: that of this node's engines."""

    def __init__(
        self,
        discovery: Discovery,
        explainer: Explainer,
        cache: LocalCache,
        query: ExplainLoadQuery,
        load: NodeLoad,
    ) -> None:
        if len(query.tokens) % 4:
            raise CallerError("token ids must be uint32")
        self._discovery = discovery
        self._explainer = explainer
        self._cache = cache
        self._tokens = np.frombuffer(query.tokens, "<u4")
        self._salt = query.salt

        served = descriptions.namespace_from_json(query.space)
        self._space = with_salt(served, query.salt)
        self._terms = terms_of(load, served)
        if query.prefill_tokens_per_s is not None:
            self._terms = msgspec.structs.replace(self._terms, tokens_per_s=query.prefill_tokens_per_s, slowdown=0.0)
        self._policy = LoadPolicy.of(self._terms)

    async def explain(self, sets: Iterable[NamespaceSet]) -> ExplainResponse:
        """The response. `sets`: the namespaces that engines have reported."""
        is_sglang = self._space.layout.startswith(SGLANG_LAYOUT)
        if not self._terms.loads or not (is_sglang or has_pages(self._space)):
            return await self._explain_get()

        members = NamespaceSet.among(sets, self._space).spaces(self._space)
        own = [Chain(space, (), window, node=node) for space, window in members for node in self._loading_nodes(space)]
        predictor = await self._predictor(own)
        prediction = predictor.for_sglang() if is_sglang else predictor.for_vllm()

        if prediction.reason is not None and not is_sglang and self._terms.reshards:
            for chains in self._other_shardings(own):
                other = await self._predictor(chains)
                found = other.for_vllm()
                if (found.chunks, len(found.fetches)) > (prediction.chunks, len(prediction.fetches)):
                    predictor, prediction = other, found

        chain = predictor.limiting_chain(prediction)
        with self._located(chain):
            query = ExplainQuery.of(chain.space, chain.keys, prediction.deadline_s, None)
            response = self._explainer.response(query, prediction, self._policy.cost)
        response["engine"] = "SGLang" if is_sglang else "vLLM"
        return response

    async def _explain_get(self) -> ExplainResponse:
        """One get, as other engines make it, such as `MeshModel`. Also shown for an engine that never loads."""
        chain = await self._with_keys(Chain(self._space, ()))
        deadline_s = self._policy.deadline_s(len(self._tokens))
        query = ExplainQuery.of(chain.space, chain.keys, deadline_s, None)
        with self._located(chain):
            return self._explainer.explain(query, self._policy.cost)

    async def _predictor(self, chains: Sequence[Chain]) -> LoadPredictor:
        keys = len(chains) * (len(self._tokens) // self._space.chunk_tokens)
        if keys > EXPLAINED_KEYS_MAX:
            raise CallerError(f"the prompt has {keys} chunks in all shards, over {EXPLAINED_KEYS_MAX}: shorten it")

        chains = [await self._with_keys(chain) for chain in chains]
        return LoadPredictor(chains, self._space.shard[1] * self._terms.stages, self._policy, self._estimate)

    async def _with_keys(self, chain: Chain) -> Chain:
        """Hash the prompt in a chain's namespace. If this node's index is full, ask a controller for the holders."""
        await asyncio.sleep(0)  # a long prompt takes milliseconds in each namespace
        keys = salted_chain(chain.space, self._tokens, self._salt)
        chain = chain._replace(keys=keys)

        absent = self._cache.absent(keys)
        controllers = self._cache.controllers(absent)
        if not controllers:
            return chain
        locations = await self._cache.locate(absent, controllers, ASK_TIMEOUT_S)
        return chain._replace(locations=locations, located_keys=absent)

    def _loading_nodes(self, space: Namespace) -> list[str]:
        """The agents of the workers that load `space`, this one as "". Workers with the same heads share a shard."""
        own_name = self._discovery.identity.name
        nodes = ["" if node == own_name else node for node, workers in self._terms.hosts for _ in range(workers)]
        stage_workers = len(nodes) // self._terms.stages
        rank, shards = space.shard
        replicas = stage_workers // shards

        first = descriptions.stage_of(space.layout) * stage_workers + rank * replicas
        return sorted(set(nodes[first : first + replicas])) or [""]

    def _other_shardings(self, own: Sequence[Chain]) -> list[list[Chain]]:
        """For each other tensor-parallel size that the cluster has chunks of, the chains with this engine's heads."""
        split = next((chain.space for chain in own if chain.space.kv_heads > 1), self._space)
        common = common_fields(descriptions.describe(split))
        known = (descriptions.description_fields(text) for text in self._discovery.map.described().values())
        shards = [fields.get("shard") for fields in known if common_fields(fields) == common]
        sizes = {shard[1] for shard in shards if isinstance(shard, list) and len(shard) == 2}

        shardings = []
        for size in sorted(sizes - {split.shard[1]}):
            by_worker = [_resharded(chain, size) for chain in own]
            if all(by_worker):
                shardings.append([chain for chains in by_worker for chain in chains])
        return shardings

    def _estimate(self, chain: Chain, chunks: slice, request: FetchRequest) -> ChainEstimate:
        with self._located(chain):
            return self._cache.estimate_load(chain.keys[chunks], request, chain.node)

    def _located(self, chain: Chain) -> AbstractContextManager[None]:
        return self._cache.told(chain.located_keys, chain.locations)


def terms_of(load: NodeLoad, space: Namespace) -> LoadTerms:
    """The terms of the node's engine that serves `space`; of several, the one that has reported last."""
    text = descriptions.namespace_to_json(space).decode()
    for relayed, report in reversed(load.decoded_reports):
        engine = load.of(relayed.url, report.rank)
        if not engine.serves or text in engine.serves.values():
            return report.load_terms or LoadPolicy(engine.prefill_cost()).terms()
    return LoadPolicy(load.prefill_cost()).terms()


def _resharded(chain: Chain, tp_size: int) -> list[Chain]:
    """The chains in which an engine of size `tp_size` stores the heads of `chain`."""
    chains = []
    for space, heads, _ in writer_shards(chain.space, min(tp_size, chain.space.kv_heads)):
        span = head_bytes_range(space, heads)
        part = None if span is None else space.part(byte_range=span).slice
        chains.append(chain._replace(space=space, part=part))
    return chains
