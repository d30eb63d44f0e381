"""The demo's engine: a process with a model. It answers questions about a document, and reports what the mesh saved.

    python -m kvmesh.tools.demo.engine MODEL_FOLDER NAME AGENT_SOCKET CHUNK_TOKENS [DEADLINE_S]

It reads commands as JSON lines from stdin and writes events as JSON lines to stdout, until stdin ends:

    {"do": "ask", "document", "question", "mesh": true, "new_tokens": 24}
        → {"event": "layer", "done", "of"} …  during the prefill
        → {"event": "text", "text"} …         the answer so far
        → {"event": "answer", "text", "tokens", "prompt_tokens", "ttft_s", …}
    {"do": "prefetch", "socket", "document", "question"}
        → {"event": "prefetch", "chunks"}     another node's agent was asked to fetch the prompt's chunks
    {"do": "serve"}
        → {"event": "serving", "url"}         from then on it takes requests over HTTP instead (`chat_server`)

Until then it has one thread. Only events go to the real stdout. What libraries print goes to stderr.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TextIO

if TYPE_CHECKING:
    from kvmesh.engines.generation import Generation

STEPS = ("importing torch and transformers", "loading the model", "measuring")


class Events:
    """Writes events as JSON lines."""

    def __init__(self, out: TextIO) -> None:
        self._out = out

    def emit(self, event: str, **fields: Any) -> None:
        """Write one event."""
        self._out.write(json.dumps({"event": event, **fields}) + "\n")
        self._out.flush()


class DemoEngine:
    """A model with its tokenizer, connected to the mesh."""

    def __init__(
        self, folder: str, name: str, socket: str, chunk_tokens: int, events: Events, deadline_s: float | None = None
    ) -> None:
        self._events = events
        self._name = name
        self._socket = socket
        self._loading(0)
        import torch
        from transformers import AutoModelForCausalLM, AutoTokenizer
        from transformers.utils import logging

        from kvmesh.engines.transformers.model import MeshModel

        logging.disable_progress_bar()  # type: ignore[no-untyped-call]

        self._loading(1)
        self._tokenizer: Any = AutoTokenizer.from_pretrained(folder)
        model: Any = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)

        self._loading(2)
        self.model = MeshModel(model.eval(), socket, name=name, chunk_tokens=chunk_tokens, deadline_s=deadline_s)
        self._prefilling = False
        self._follow_layers(model)

    def ask(self, document: str, question: str, *, mesh: bool, new_tokens: int) -> None:
        """Answer a question with greedy decoding. The last event has the times and the reused tokens."""
        tokens = self._tokens(document, question)
        prompt_tokens = tokens.shape[1]
        self._prefilling = True
        result = self.model.generate(
            tokens, use_mesh=mesh, max_new_tokens=new_tokens, do_sample=False, streamer=_Streamer(self._on_tokens)
        )

        answer = result.sequences[0, prompt_tokens:].tolist()
        self._events.emit(
            "answer",
            text=self._text(answer),
            tokens=answer,
            prompt_tokens=prompt_tokens,
            tokens_reused=result.tokens_reused,
            tokens_fetched=result.tokens_fetched,
            tokens_published=result.tokens_published,
            bytes_moved=result.bytes_moved,
            load_s=result.load_s,
            ttft_s=result.ttft_s,
            total_s=result.total_s,
            mesh_error=result.mesh_error,
        )

    def prefetch(self, socket: str, document: str, question: str) -> None:
        """Ask the agent at `socket` to fetch this prompt's chunks from other nodes."""
        import kvmesh

        space = self.model.space
        chain = space.chain(self._tokens(document, question)[0])
        with kvmesh.connect(socket) as mesh:
            self._events.emit("prefetch", chunks=mesh.prefetch(space, chain))

    def serve(self) -> None:
        """Begin to take requests over HTTP."""
        from kvmesh.tools.demo.chat_server import ChatServer

        self._events.emit("serving", url=ChatServer(self, self._name, self._socket).start())

    def tokenize(self, prompt: str | list[dict[str, str]]) -> list[int]:
        """The tokens of a text, or of the messages of a chat."""
        if not isinstance(prompt, str):
            if self._tokenizer.chat_template:
                prompt = str(self._tokenizer.apply_chat_template(prompt, tokenize=False, add_generation_prompt=True))
            else:
                prompt = "\n".join(message["content"] for message in prompt)
        return list(self._tokenizer(prompt, add_special_tokens=False).input_ids)

    def generate(self, tokens: list[int], new_tokens: int, on_tokens: Callable[[list[int]], None]) -> Generation:
        """Decode greedily, with the mesh. `on_tokens` gets the response so far after each token."""
        import torch

        streamer = _Streamer(on_tokens)
        return self.model.generate(
            torch.tensor([tokens]), max_new_tokens=new_tokens, do_sample=False, streamer=streamer
        )

    def decode(self, tokens: Any) -> str:
        """The text of a response."""
        return str(self._tokenizer.decode(tokens, skip_special_tokens=True))

    def _on_tokens(self, tokens: list[int]) -> None:
        self._prefilling = False
        self._events.emit("text", text=self._text(tokens))

    def _loading(self, step: int) -> None:
        self._events.emit("loading", done=step, of=len(STEPS), what=STEPS[step])

    def _tokens(self, document: str, question: str) -> Any:
        import torch

        return torch.tensor([self.tokenize([{"role": "user", "content": f"{document}\n{question}"}])])

    def _text(self, tokens: list[int]) -> str:
        return " ".join(self.decode(tokens).split())

    def _follow_layers(self, model: Any) -> None:
        """Send an event for each layer of a prefill, which is the only long step of an answer."""
        layers = getattr(model.get_decoder(), "layers", ())
        for index, layer in enumerate(layers):

            def done(*_: Any, done: int = index + 1) -> None:
                if self._prefilling:
                    self._events.emit("layer", done=done, of=len(layers))

            layer.register_forward_hook(done)


class _Streamer:
    """A streamer for transformers' ``generate``, which calls `on_tokens` with the answer so far."""

    def __init__(self, on_tokens: Callable[[list[int]], None]) -> None:
        self._on_tokens = on_tokens
        self._answer: list[int] | None = None

    def put(self, tokens: Any) -> None:
        """Receive tokens from ``generate``. The first call has the prompt, which is skipped; later ones a new token."""
        if self._answer is None:
            self._answer = []
        else:
            self._answer += tokens.tolist()
            self._on_tokens(self._answer)

    def end(self) -> None:
        """Do nothing: the whole answer is a separate event."""


def main() -> None:
    """Load the model, then execute commands until stdin ends."""
    out = os.fdopen(os.dup(1), "w", encoding="utf-8")
    os.dup2(2, 1)
    events = Events(out)
    folder, name, socket, chunk_tokens, *deadline_s = sys.argv[1:]
    engine = DemoEngine(folder, name, socket, int(chunk_tokens), events, *map(float, deadline_s))

    commands: dict[str, Callable[..., None]] = {"ask": engine.ask, "prefetch": engine.prefetch, "serve": engine.serve}
    events.emit("ready")
    for line in sys.stdin:
        command = json.loads(line)
        commands[command.pop("do")](**command)


if __name__ == "__main__":
    main()
