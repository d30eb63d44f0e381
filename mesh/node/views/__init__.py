"""Answers queries about the cluster: members, chunk locations, miss reasons and hit rates."""
