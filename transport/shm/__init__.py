"""Transfers chunks between agents on the same host through shared memory."""
