"""A model for ``doctor --answers`` that is a function: it copies the token that follows a quote of its prompt.

Its figures are those of SmolLM2 in `benchmarks.answers`. Rounding depends on every token of the prompt, on the engine
that answers, and on the one that has computed the KV cache; each engine repeats itself exactly.
"""

import math
import random
import zlib
from array import array
from dataclasses import dataclass

from kvmesh.tools.answers.questions import Answer

MATCHED_TOKENS = 6
BFLOAT16 = 0.04
NVFP4 = 0.45


def tokenize(text, _is_start=False):
    return [zlib.crc32(word.encode()) % 50_000 for word in text.split(" ")]


@dataclass
class CopyingModel:
    """`kernels`: engines with the same value round alike. `rounding`: the deviation that this leaves in a logit."""

    kernels: str
    rounding: float = BFLOAT16
    weights: str = "right"
    recalled_share: float = 1.0

    def answer(self, prompt, cached_by=None, wrong=(), disturbance=0.0):
        """`cached_by`: the model that has computed the cache. `wrong`: the positions at which that is another prompt's.
        `disturbance`: the deviation that a fault in all positions leaves in a logit."""
        cached_by = cached_by or self
        packed = array("q", prompt).tobytes()
        ending = prompt[-MATCHED_TOKENS:]

        guesses = random.Random(f"{ending}").sample(range(50_000, 60_000), 8)
        logits = {token: -2.0 - rank / 4 for rank, token in enumerate(guesses)}
        position = packed.find(packed[-8 * MATCHED_TOKENS :]) // 8 + MATCHED_TOKENS
        is_recalled = random.Random(f"{ending} is recalled").random() < self.recalled_share
        if is_recalled and position < len(prompt) and position not in wrong:
            logits[prompt[position]] = 3.0

        causes = [
            (f"{ending} {self.weights} {cached_by.weights}", 0.6),
            (f"{zlib.crc32(packed)} answers {self.kernels}", self.rounding),
            (f"{zlib.crc32(packed)} caches {cached_by.kernels}", cached_by.rounding / 2),
            (f"{ending} is disturbed", disturbance),
        ]
        for cause, deviation in causes:
            rng = random.Random(cause)
            logits = {token: logit + rng.gauss(0, deviation) for token, logit in logits.items()}

        total = math.log(5 + sum(map(math.exp, logits.values())))  # 5 for the rest of the vocabulary
        likeliest = sorted(logits, key=logits.get, reverse=True)[:5]
        return Answer(likeliest[0], {f"t{token}": logits[token] - total for token in likeliest})
