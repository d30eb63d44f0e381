"""These tests take many minutes, so they are collected only if KVMESH_PODS names the folder of build.sh, as
``make test-pods`` arranges."""

import os

collect_ignore_glob = [] if "KVMESH_PODS" in os.environ else ["*"]
