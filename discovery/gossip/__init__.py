"""Cluster membership by gossip, compatible with HashiCorp's memberlist."""
