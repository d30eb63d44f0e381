"""The process ``kvmesh router``: HTTP proxy, endpoint picker and engine health. `kvmesh.routing` has its cost model."""
