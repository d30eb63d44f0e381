"""Non-prefix and cross-model KV reuse (experimental): `near=`, `MeshModel.warm` and `kvmesh check`."""
