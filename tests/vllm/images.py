"""Helpers that send chat requests with generated images to vLLM servers running a vision-language model."""

from __future__ import annotations

import base64
import json
import struct
import time
import zlib
from pathlib import Path
from typing import Any

import numpy as np

from tests.support.waiting import wait_until
from tests.vllm.servers import REQUEST_TIMEOUT_S, START_TIMEOUT_S, Server

MODEL = "HuggingFaceTB/SmolVLM-256M-Instruct"
FLAGS = ("--max-model-len", "4096", "--mm-processor-kwargs", '{"size": {"longest_edge": 512}}')


def picture(number: int) -> dict[str, Any]:
    """A content part of a chat message, with a different image for each `number`."""
    image = np.full(
        (512, 512, 3), ((255, 255, 255), (255, 255, 0), (160, 220, 255), (255, 190, 200))[number % 4], np.uint8
    )
    image[80 : 300 + 10 * number, 60 + 10 * number : 300] = ((255, 0, 0), (0, 0, 255), (0, 160, 0))[number % 3]
    png = b"\x89PNG\r\n\x1a\n" + b"".join(
        struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))
        for kind, data in (
            (b"IHDR", struct.pack(">IIBBBBB", 512, 512, 8, 2, 0, 0, 0)),
            (b"IDAT", zlib.compress(b"".join(b"\0" + row.tobytes() for row in image))),
            (b"IEND", b""),
        )
    )
    return {
        "type": "image_url",
        "image_url": {"url": f"data:image/png;base64,{base64.b64encode(png).decode()}"},
    }


def ask(server: Server, *numbers: int, timeout_s: float = REQUEST_TIMEOUT_S, **more: str) -> tuple[str, float]:
    """Send a chat request with the image `picture(n)` for each of `numbers`. Returns (output text, TTFT in seconds).

    `more` has extra fields for each image's content part.
    """
    content = [*(picture(number) | more for number in numbers), {"type": "text", "text": "What is in this image?"}]
    body = {"model": MODEL, "max_tokens": 12, "temperature": 0, "ignore_eos": True, "stream": True}
    start, first_s, text = time.monotonic(), 0.0, ""
    body["messages"] = [{"role": "user", "content": content}]
    with server.post("/v1/chat/completions", body, timeout_s) as answer:
        for line in answer:
            choices = json.loads(line[6:])["choices"] if line.startswith(b"data: {") else ()
            for piece in (choice["delta"].get("content") for choice in choices):
                first_s = first_s or (time.monotonic() - start if piece else 0.0)
                text += piece or ""
    return text, first_s


def wait_sharing(server: Server) -> None:
    """Wait until the server is ready and its connector has hashed the model weights, which cache sharing requires."""
    server.wait_ready()
    wait_until(lambda: "has read the weights" in server.log, START_TIMEOUT_S, "the weights are read")


def encoded(server: Server) -> int:
    return int(server.metric("vllm:kvmesh_encoder_encoded_total"))


def encoder_flags(agent: Path | str, role: str = "ec_both") -> tuple[str, ...]:
    """The vLLM flags for sharing multimodal encoder outputs through the kvmesh agent whose socket path is `agent`."""
    config = {
        "ec_connector": "MeshEncoderConnector",
        "ec_connector_module_path": "kvmesh.engines.vllm",
        "ec_role": role,
        "ec_connector_extra_config": {"socket": str(agent)},
    }
    return (*FLAGS, "--ec-transfer-config", json.dumps(config))
