"""Prefix caching across nodes for Hugging Face transformers, as a wrapper around a model."""

from kvmesh.base.extras import needs

with needs("transformers"):
    from kvmesh.engines.generation import Generation
    from kvmesh.engines.transformers.model import MeshModel

__all__ = ["Generation", "MeshModel"]
