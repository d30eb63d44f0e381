"""Connectors between inference engines and their local agent.

There is a package for each engine. None is imported here, since each needs its engine.
"""
