"""These tests take many minutes, so they are collected only for ``make test-vm``, which names the guest's image."""

import os

collect_ignore_glob = [] if "KVMESH_VM" in os.environ else ["*"]
