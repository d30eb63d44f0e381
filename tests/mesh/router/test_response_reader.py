"""`ResponseReader` classifies an engine's response as model output, an engine error or a client error."""

import pytest

from kvmesh.router.http.response_reader import ABORTED, ERROR_EVENT, ResponseReader
from tests.mesh.router.fleet import APIS, EVENTS, event


@pytest.mark.parametrize("path", APIS)
@pytest.mark.parametrize("size", [1, 7, 1000])
def test_sse_events_are_classified_however_the_stream_is_split(path, size):
    def read(*events):
        reader, data = (
            ResponseReader(200, {"content-type": "text/event-stream"}),
            b": hi\n\n" + b"".join(map(event, events)),
        )
        for start in range(0, len(data), size):
            reader.feed(data[start : start + size])
        return reader.has_output, reader.fault

    first, output, error, abort = EVENTS[path]
    assert read(first) == read({"error": {"code": 400}}) == (False, "")
    assert read(first, output, abort) == read(output, {"choices": [{"text": "error"}]}) == (True, "")
    assert [read(first, error), read(output, error)] == [(False, ERROR_EVENT), (True, ERROR_EVENT)]
    assert read(first, abort) == (False, ABORTED)


@pytest.mark.parametrize(
    ("status", "body", "expected"),
    [
        (200, b'{"choices": [{"text": "", "finish_reason": "abort"}]}', (False, ABORTED)),
        (200, b'{"choices": [{"text": "abort", "finish_reason": "stop"}]}', (True, "")),
        (200, b'["abort"]', (True, "")),
        (400, b"{}", (False, "")),
        (500, b"{}", (False, "status 500")),
    ],
)
def test_non_streamed_response_is_read_for_output_and_errors(status, body, expected):
    (reader := ResponseReader(status, {})).feed(body)
    assert (reader.has_output, reader.fault) == expected


@pytest.mark.parametrize(("events", "expected"), [([], (False, ABORTED)), ([{"choices": [{"text": "a"}]}], (True, ""))])
def test_end_of_stream_events_do_not_count_as_model_output(events, expected):
    reader = ResponseReader(200, {"content-type": "text/event-stream"})
    reader.feed(b"".join(map(event, events)) + b"data: [DONE]\n\n")

    assert (reader.has_output, reader.fault) == expected
