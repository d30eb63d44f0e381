"""What every member of the mesh runs: its process, views and web UI. A controller is only this."""
