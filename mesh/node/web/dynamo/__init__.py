"""Implements the API of Dynamo's worker selection service."""
