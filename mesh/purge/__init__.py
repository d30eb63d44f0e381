"""An agent's part of ``kvmesh purge``: deleting the matches, and knowing which other agents must be reached."""
