"""Demonstrates KV cache sharing on one host, with real processes and a real model.

main ──┬── story ── cluster ── children ──┬── controller, agents A, B, C    python -m kvmesh.cli …
       │     └── account: the output      └── engines of A and B            python -m kvmesh.tools.demo.engine …
       ├── live: with --stay, traffic through a router to the engines' chat_server
       └── model: downloaded once
"""
