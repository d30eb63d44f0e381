"""Converts a request to SGLang's native ``/generate`` into the equivalent ``/v1/completions`` request. No I/O."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from kvmesh.prompts.body import Body

GENERATE: Final = "/generate"


class _Generate(msgspec.Struct):
    text: str | list[Any] | None = None
    input_ids: list[Any] | None = None
    image_data: Any = None
    video_data: Any = None
    audio_data: Any = None


_generate: Final = msgspec.json.Decoder(_Generate)


def as_completion(body: bytes, model: str | None) -> Body | None:
    """The prompt of a ``/generate`` request, as a request to ``/v1/completions``. None if the request has none, or has
    media, whose placeholders only the engine expands."""
    try:
        request = _generate.decode(body)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return None

    prompt = request.input_ids or request.text
    has_media = request.image_data or request.video_data or request.audio_data
    return Body(model, prompt) if prompt and not has_media else None
