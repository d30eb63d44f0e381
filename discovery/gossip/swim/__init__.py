"""Failure detection: SWIM with Lifeguard, as a sans-IO state machine."""
