apiVersion: v2
name: kvmesh
description: A peer-to-peer mesh that shares the KV cache of LLM inference engines between nodes
type: application
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.25.0-0"
keywords: [llm, inference, kv-cache, vllm, sglang]
