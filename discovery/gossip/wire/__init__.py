"""Encodes, encrypts and validates memberlist's messages.

This package implements version 5 of the wire protocol: it converts between `Message`s and the bytes of packets and
streams. It is sans-IO, and its only state is the keyring and two counters. Any invalid input raises a `WireError`,
whose `Cause` is used for counting.
"""
