"""A stub engine with canned responses, which uses almost no CPU: ``python -m benchmarks.router.stub_engine TOKENS``.

It prints its port as one JSON line, and serves until its stdin closes. ``/tokenize`` returns TOKENS tokens for any
prompt. Each completion is a stream of `PIECES` server-sent events; the query ``?pause=SECONDS`` adds a pause after
each.
"""

from __future__ import annotations

import asyncio
import json
import sys
from typing import Final

PIECES: Final = 10
_HEAD: Final = b"HTTP/1.1 200 OK\r\nContent-Type: %s\r\n%s\r\n\r\n"
_EVENT: Final = b'data: {"choices":[{"index":0,"delta":{"content":"word"}}]}\n\n'
PIECE: Final = b"%x\r\n%s\r\n" % (len(_EVENT), _EVENT)
STREAM: Final = _HEAD % (b"text/event-stream", b"Transfer-Encoding: chunked")
END: Final = b"0\r\n\r\n"


def whole_response(document: object) -> bytes:
    """The bytes of a complete HTTP 200 response with `document` as its JSON body."""
    body = json.dumps(document).encode()
    return _HEAD % (b"application/json", b"Content-Length: %d" % len(body)) + body


async def _serve(tokens: int) -> None:
    answers = {
        b"/tokenize": whole_response({"count": tokens, "tokens": list(range(tokens))}),
        b"/v1/models": whole_response({"object": "list", "data": [{"id": "m"}]}),
    }
    missing = whole_response({}).replace(b"200 OK", b"404 Not Found")

    async def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).lower()
                if (length := head.partition(b"content-length: ")[2]) != b"":
                    await reader.readexactly(int(length.partition(b"\r\n")[0]))
                path, _, query = head.split(b" ", 2)[1].partition(b"?pause=")
                if not path.startswith(b"/v1/") or path.endswith(b"/render") or path in answers:
                    writer.write(answers.get(path, missing))
                elif query:
                    writer.write(STREAM)
                    for _ in range(PIECES):
                        writer.write(PIECE)
                        await asyncio.sleep(float(query))
                    writer.write(END)
                else:
                    writer.write(STREAM + PIECE * PIECES + END)
        except (asyncio.IncompleteReadError, ConnectionError):
            writer.close()

    server = await asyncio.start_server(connected, "127.0.0.1", 0, backlog=4096)
    print(json.dumps({"port": server.sockets[0].getsockname()[1]}), flush=True)
    await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)
    server.close()


if __name__ == "__main__":
    asyncio.run(_serve(int(sys.argv[1])))
