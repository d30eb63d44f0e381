"""An engine on the real client of any release: ``python engine.py SOCKET``. It prints its URL, which only its reports
tell the agent, and answers each completion with the number of chunks that it has found."""

import contextlib
import http.server
import json
import sys
import threading
import time

import kvmesh

SPACE = kvmesh.Namespace("m", "r", "uint8", layers=1, kv_heads=1, head_dim=64, chunk_tokens=16)


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.reply({"data": [{"id": "m"}]}, 200 if self.path in ("/v1/models", "/health") else 404)

    def do_POST(self):
        keys = SPACE.chain(json.loads(self.rfile.read(int(self.headers["Content-Length"])))["prompt"])
        cached = 0
        with contextlib.suppress(kvmesh.KVMeshError):
            with self.server.mesh.get(SPACE, keys, deadline_s=5) as hit:
                cached = hit.count
            self.server.mesh.put(SPACE, dict.fromkeys(keys[cached:], lambda _: None))
        self.reply({"cached": cached})

    def reply(self, document, status=200):
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(document).encode())

    def log_message(self, *_):
        pass


def main():
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.mesh = kvmesh.connect(sys.argv[1])
    url = f"http://127.0.0.1:{server.server_port}"
    threading.Thread(target=server.serve_forever, daemon=True).start()
    print(url, flush=True)

    while True:
        with contextlib.suppress(kvmesh.KVMeshError):
            server.mesh.tell_load(0, serves={"m": SPACE}, url=url)
        time.sleep(0.2)


if __name__ == "__main__":
    main()
