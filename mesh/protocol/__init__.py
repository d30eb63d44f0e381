"""Defines the messages between a client and its agent, and the cluster queries."""
