"""The wording of `kvmesh.disk.advice`, which ``doctor`` and ``top`` share."""

from __future__ import annotations

from kvmesh.cli.output import Document, counted, human_bytes


def idle_disk_advice(idle: Document) -> tuple[str, str]:
    """The evidence and the remedy for the field ``idle`` of an agent's disk statistics."""
    missed = counted(idle["missed_chunks"], "evicted chunk")
    evidence = f"recent requests missed {missed} while the disks were {idle['free_share']:.0%} empty"

    wear = f"{human_bytes(idle['bytes_a_day'])} a day, {idle['writes_a_day']:,.1f} times the disks' size"
    return evidence, f"--disk-write all keeps them, but would write {wear}; most drives are rated for once a day"
