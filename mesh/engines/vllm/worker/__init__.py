"""The parts of the KV connector that run in each of vLLM's workers."""
