"""Encodes, encrypts and validates memberlist's messages.

This is version 5 of its wire protocol: messages as values, and as the bytes of packets and streams. Sans-IO, and
without state but the keyring and two counters: bytes and `Message`s come in and go out. Everything that a peer may send
instead is a `WireError` with a `Cause` to count by.
"""
