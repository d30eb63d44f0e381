"""The Python client: stores and loads KV cache chunks through the local agent."""
