"""Tests of the deployment files in deploy/, with the tools that consume them (Helm, Prometheus, systemd and others)."""
