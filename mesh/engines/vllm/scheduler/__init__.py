"""The parts of the KV connector that run in vLLM's scheduler process."""
