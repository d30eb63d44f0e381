"""What a replay assumes where neither a flag nor the trace says otherwise."""

MODEL = "Llama-3.1-70B"
PREFILL_TOKENS_PER_S = 12_300.0
OUTPUT_TOKEN_MS = 38.75
OUTPUT_TOKEN_MS_MIN = 5.19
STEP_REQUESTS = 25
"""`rates` scales the prefill rate and the time per output token of Llama 3.3 70B, FP8, on two H100s: a prefill of 5,000
tokens in 0.407 s, and the inter-token latency with 25 concurrent requests. A step has costs that more GPUs do not
lower, so none is taken to be faster than one of Llama 3.1 8B with as many requests.
Source: NVIDIA NIM for LLMs, "Performance" (docs.nvidia.com/nim/benchmarking/llm/1.0.0/performance)."""
GPUS = 2
GPU_CACHE_GIB = 50
"""The KV cache of one GPU of 80 GB: the estimates in docs/vllm.md are 54 and 55 GiB. A smaller cache would favour
kvmesh and offloading."""
LINK_GBIT = 100.0
"""The default link bandwidth: one port of a typical NIC in an H100 server."""
DISK_GB_PER_S = 7.0
"""The default disk read bandwidth: that of one PCIe 4 NVMe drive."""
TRACE_CHUNK_TOKENS = 512
"""The number of tokens per hash id in Mooncake's published traces."""
