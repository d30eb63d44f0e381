"""Runs the agent and the controller, and the parts that all mesh processes share."""
