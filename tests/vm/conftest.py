"""The virtual machine tests take many minutes, so they are collected only if KVMESH_VM names the guest's image, as
``make test-vm`` arranges."""

import os

collect_ignore_glob = [] if "KVMESH_VM" in os.environ else ["*"]
