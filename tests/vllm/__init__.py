"""Tests of the KV connector in real vLLM servers on the CPU: ``make test-vllm``. Skipped if vLLM is not installed."""
