"""The requests of the soak under churn: conversations through a router, each with a salt, a label or neither."""

import asyncio
import itertools
import json
import random
import string
import threading
from collections import Counter, deque
from dataclasses import dataclass

import aiohttp

CONVERSATIONS = 200
TURNS = 40
CLIENTS = 16
ABORT_SHARE = 0.03
TURN_TOKENS = {"llama": 96, "qwen": 8}
"""By model. SGLang's, "qwen", has pages of four tokens."""
SYSTEM_TURNS = 4
"""The length of the system prompt, in turns."""
TOKENS_MAX = (SYSTEM_TURNS + TURNS) * max(TURN_TOKENS.values())


@dataclass
class Conversation:
    model: str
    uses_adapter: bool
    fields: dict
    prompt: str
    turns_left: int


class Traffic(threading.Thread):
    """Each client takes the conversation that has waited longest, as soon as it has its last response."""

    def __init__(self, url, seed):
        super().__init__(name="traffic")
        self.counts = Counter()
        self.failures = Counter()
        self.adapter = "llama"
        self.ended = {"salt": deque(maxlen=1), "label": deque(maxlen=1)}
        """The latest salt and label whose conversations have ended."""
        self.is_ending = False

        self._url = f"{url}/v1/completions"
        self._random = random.Random(seed)
        self._numbers = itertools.count()
        self._waiting = deque(self._new(self._random.randint(1, TURNS)) for _ in range(CONVERSATIONS))

    def run(self):
        asyncio.run(self._run_clients())

    async def _run_clients(self):
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=60)) as session:
            await asyncio.gather(*(self._run_client(session) for _ in range(CLIENTS)))

    async def _run_client(self, session):
        while not self.is_ending:
            conversation = self._waiting.popleft()
            try:
                await self._take_turn(session, conversation)
            except (aiohttp.ClientError, TimeoutError) as error:
                self.failures[getattr(error, "status", type(error).__name__)] += 1
                await asyncio.sleep(0.1)

            conversation.turns_left -= 1
            if not conversation.turns_left:
                self._note_end(conversation.fields)
                conversation = self._new(TURNS)
            self._waiting.append(conversation)

    async def _take_turn(self, session, conversation):
        conversation.prompt += "".join(self._random.choices(string.ascii_letters, k=TURN_TOKENS[conversation.model]))
        is_aborted = self._random.random() < ABORT_SHARE
        model = self.adapter if conversation.uses_adapter else conversation.model
        body = {"model": model, "prompt": conversation.prompt, "stream": True, "abort": is_aborted}

        async with session.post(self._url, json=body | conversation.fields, raise_for_status=True) as response:
            self.counts["requests"] += 1
            if is_aborted:
                response.close()
                return
            first_line = (await response.read()).partition(b"\n")[0]

        self.counts["prompt_tokens"] += len(conversation.prompt)
        self.counts["loaded_tokens"] += json.loads(first_line.removeprefix(b"data: "))["loaded_tokens"]

    def _new(self, turns):
        number = next(self._numbers)
        model = list(TURN_TOKENS)[number % 2]
        fields = (
            {},
            {"cache_salt": f"salt-{number}"},
            {"cache_salt": f"customer-{number % 7}"},
            {"hint": {"label": "support-bot"}},
            {"hint": {"label": f"ticket-{number}", "keep_s": 30}},
        )[number % 5]

        system = "s" * SYSTEM_TURNS * TURN_TOKENS[model]
        return Conversation(model, number % 14 == 0, fields, system, turns)

    def _note_end(self, fields):
        if fields.get("cache_salt", "").startswith("salt"):
            self.ended["salt"].append(fields["cache_salt"])
        if "keep_s" in fields.get("hint", ()):
            self.ended["label"].append(fields["hint"]["label"])
