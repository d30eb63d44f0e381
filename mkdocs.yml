site_name: kvmesh
site_description: Prefix caching across nodes for vLLM, SGLang and Hugging Face transformers
site_dir: build/site
strict: true
hooks: [tests/docs/site.py]

theme:
  name: readthedocs
  highlightjs: false # it would be loaded from another site

extra_css: [site.css]

validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Home: index.md
  - Quick start: project/README.md
  - Guides:
      - Try it, and run a pilot: pilot.md
      - vLLM: vllm.md
      - SGLang: sglang.md
      - transformers: transformers.md
      - Deploy: deployment.md
      - RDMA: rdma.md
      - Security: security.md
      - Route requests: routing.md
      - Coding agents: coding-agents.md
      - Disaggregate prefill and decode: disaggregation.md
      - Find prefix breaks: hit-rate.md
      - Offload to disk: disk.md
      - Retain and warm up: retention.md
      - RAG: rag.md
      - Cache nodes and quotas: capacity.md
      - Scale up and down: cluster.md
      - Size a cluster: sizing.md
      - Monitor: monitoring.md
      - Delete data: purge.md
      - Troubleshoot: troubleshooting.md
  - Concepts:
      - The life of a prompt: life-of-a-prompt.md
      - Architecture: architecture.md
      - Discovery: discovery.md
      - Benchmarks: performance.md
      - Glossary: glossary.md
  - Reference:
      - Commands and flags: cli.md
      - Connector settings: connector-settings.md
      - Python API: python-api.md
      - HTTP API: http.md
      - Metrics: metrics.md
      - Disk format: disk-format.md
      - Compatibility: compatibility.md
  - Project:
      - Changelog: project/CHANGELOG.md
      - Contributing: project/CONTRIBUTING.md
      - Security policy: project/SECURITY.md
