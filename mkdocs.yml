site_name: kvmesh
site_description: Prefix caching across nodes for vLLM, SGLang and Hugging Face transformers
site_dir: build/site
strict: true
hooks: [tests/docs/site.py]

theme:
  name: material
  font: false # fonts would be loaded from another site
  features: [content.code.copy, navigation.footer, navigation.sections, navigation.top, search.highlight]
  palette:
    - media: "(prefers-color-scheme)"
      toggle: {icon: material/brightness-auto, name: Switch to light mode}
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-sunny, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-night, name: Follow the system}

markdown_extensions:
  - pymdownx.highlight: {default_lang: bash} # most blocks without a language are commands
  - pymdownx.superfences

extra_css: [site.css]

validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Home: index.md
  - Get started:
      - Quick start: quick-start.md # the README's section, copied by tests/docs/site.py
      - Will it help?: will-it-help.md
      - Try it, and run a pilot: pilot.md
  - "Guides: engines":
      - vLLM: vllm.md
      - SGLang: sglang.md
      - transformers: transformers.md
  - "Guides: routing":
      - Route requests: routing.md
      - Gateways and other routers: gateways.md
      - Coding agents: coding-agents.md
      - Disaggregate prefill and decode: disaggregation.md
  - "Guides: hit rate":
      - Find prefix breaks: hit-rate.md
      - Offload to disk: disk.md
      - Retain and warm up: retention.md
      - RAG: rag.md
  - "Guides: operations":
      - Deploy: deployment.md
      - Security: security.md
      - RDMA: rdma.md
      - Size a cluster: sizing.md
      - Scaling, cache nodes and quotas: cluster.md
      - Monitoring and the HTTP API: monitoring.md
      - Delete data: purge.md
      - Check the answers: answers.md
      - Troubleshoot: troubleshooting.md
  - Concepts:
      - The life of a prompt: life-of-a-prompt.md
      - How vLLM loads and saves: vllm-concepts.md
      - How routing works: routing-concepts.md
      - Architecture: architecture.md
      - Benchmarks: performance.md
      - Glossary: glossary.md
  - Reference:
      - Commands and flags: cli.md
      - Connector settings: connector-settings.md
      - vLLM models and features: vllm-models.md
      - Platforms: platforms.md
      - Python API: python-api.md
      - Metrics: metrics.md
      - Disk format: disk-format.md
      - Compatibility: compatibility.md
  - Project:
      - Changelog: project/CHANGELOG.md
      - Contributing: project/CONTRIBUTING.md
      - Security policy: project/SECURITY.md
