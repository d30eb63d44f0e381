"""The workload ``subagents``: five minutes of coding agents, with AgentX's share of requests from sub-agents.

Every request, and each sub-agent's place in its session, is as recorded. The mix is generated: the public sessions have
few sub-agents, so the five minutes of some sessions are chosen to include them.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from pathlib import Path
from random import Random

import msgspec

from benchmarks.serving.agents import ID_TOKENS, WINDOW_S, Window
from kvmesh.cli.inputs.agent_sessions import SessionReader, is_session
from kvmesh.cli.inputs.request_files import files_in, items_in
from kvmesh.prompts.trace_format import TraceLine
from kvmesh.tools.replay.model import TracedRequest

SUBAGENT_SHARE = 0.43
"""Of the 98,827 requests of AgentX, by the card of the dataset ``semianalysisai/cc-traces-weka-062126``."""
WINDOW_MS = 1000 * WINDOW_S

type Session = list[list[TracedRequest]]
"""The requests of the main agent, and then those of each sub-agent."""


@functools.cache
def read_recorded(path: Path) -> list[Session]:
    """Read a file or a folder of sessions in WEKA's format. Raises `ValueError`."""
    reader = SessionReader(ID_TOKENS)
    sessions = []
    for file in files_in(path) if path.is_dir() else [path]:
        try:
            with file.open("rb") as raw:
                for where, item in items_in(raw, str(file)):
                    if not (isinstance(item, dict) and is_session(item)):
                        raise ValueError(f"{where} is not a session in WEKA's format")
                    sessions.append([_rows(conversation) for conversation in reader.conversations(item)])
        except (OSError, msgspec.ValidationError) as error:
            raise ValueError(f"cannot read {file}: {error}") from None

    if not any(rows for session in sessions for rows in session[1:]):
        raise ValueError(f"{path} has no session with a sub-agent")
    return sessions


def _rows(conversation: Sequence[TraceLine]) -> list[TracedRequest]:
    return [
        TracedRequest(line.timestamp, line.input_length, line.output_length, line.hash_ids)
        for line in conversation
        if line.hash_ids
    ]


def subagent_window(path: Path, seed: int, requests: int) -> Window:
    """Five minutes each of a random sample of the sessions, with about `requests` requests in total."""
    random = Random(seed)
    sessions = [session for session in read_recorded(path) if session[0]]
    random.shuffle(sessions)
    window = Window(start_ms=0)

    without_subagents = []
    for session in sessions:
        starts_ms = [rows[0].timestamp for rows in session[1:] if rows]
        if starts_ms and window.subagent_requests < SUBAGENT_SHARE * requests:
            window.add(_shifted(session, random.choice(starts_ms) - random.uniform(0, WINDOW_MS)))
        else:
            without_subagents.append(session[0])

    # The last session with sub-agents has overshot their number. The others make up for it, so that the share holds.
    for rows in without_subagents:
        if window.requests < window.subagent_requests / SUBAGENT_SHARE:
            window.add(_shifted([rows], random.uniform(-WINDOW_MS, rows[-1].timestamp)))
    return window


def _shifted(session: Session, start_ms: float) -> Session:
    return [[msgspec.structs.replace(row, timestamp=row.timestamp - start_ms) for row in rows] for rows in session]
