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
      - The life of a prompt: life-of-a-prompt.md
  - Decide:
      - Will it help?: will-it-help.md
      - Benchmarks: performance.md
      - Try it, and run a pilot: pilot.md
      - Size a cluster: sizing.md
  - Connect an engine:
      - vLLM: vllm.md
      - SGLang: sglang.md
      - transformers: transformers.md
      - Check the answers: answers.md
  - Route requests:
      - The router: routing.md
      - Gateways and other routers: gateways.md
      - Coding agents: coding-agents.md
      - Disaggregate prefill and decode: disaggregation.md
  - Deploy:
      - Kubernetes, systemd and others: deployment.md
      - Security: security.md
      - Platforms: platforms.md
      - RDMA: rdma.md
  - Operate:
      - Runbook: runbook.md
      - Monitor: monitoring.md
      - Troubleshoot: troubleshooting.md
      - Cache nodes, zones and quotas: cluster.md
      - Delete data: purge.md
  - Raise the hit rate:
      - Find prefix breaks: hit-rate.md
      - Offload to disk: disk.md
      - Retain and warm up: retention.md
      - RAG: rag.md
  - Understand:
      - How vLLM loads and saves: vllm-concepts.md
      - How routing works: routing-concepts.md
      - Glossary: glossary.md
  - Reference:
      - Commands and flags: cli.md
      - Connector settings: connector-settings.md
      - vLLM models and features: vllm-models.md
      - Python API: python-api.md
      - Metrics: metrics.md
      - Compatibility: compatibility.md
  - Internals:
      - Architecture: internals/architecture.md
      - Protocols: internals/protocols.md
      - Stored formats: internals/formats.md
      - What is tested: internals/tested.md
  - Project:
      - Changelog: project/CHANGELOG.md
      - Contributing: project/CONTRIBUTING.md
      - Security policy: project/SECURITY.md
