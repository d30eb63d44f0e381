"""The converter of the coding-agent trace."""

import json

from benchmarks.support.agent_trace import interleave


def test_converted_sessions_share_only_the_tool_definition_prefix(tmp_path):
    turns = [{"t": n, "model": "m", "in": 1024 * n + 5, "out": 7, "hash_ids": [*range(1, 16 * n + 1)]} for n in (2, 3)]
    for number in (1, 2, 3):
        session = {"tool_tokens": 1400, "requests": [*turns, {"t": 4, "type": "subagent"}]}
        (tmp_path / f"trace_{number:04}.json").write_text(json.dumps(session))
    requests = interleave(tmp_path)
    assert [request["hash_ids"] for request in requests] == [[0, 3], [0, 3, 4], [0, 1], [0, 1, 2]]
    assert requests[0]["input_length"] == 2053
