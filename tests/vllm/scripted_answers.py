"""A vLLM logits processor that forces the model of `scripted_model` to output the tool calls that a prompt scripts."""

import re
from pathlib import Path

from tokenizers import Tokenizer
from vllm.v1.sample.logits_processor import AdapterLogitsProcessor

TASK = re.compile(r"\[\[(\d+) (\{.*?\})\]\]")
CLOSING = ("<|im_end|>", "</tool_call>", "<tool_call>", '"', "}", "]", ",")
"""The tokens that end an answer soonest, where a grammar forbids the scripted one."""


def answer_to(prompt):
    tasks = list(TASK.finditer(prompt))
    if not (tasks and "<tools>" in prompt):
        return "There is no task.</think>A title<|im_end|>"

    times, call = tasks[-1].groups()
    done = prompt[tasks[-1].end() :].count("<tool>")
    if done >= int(times):
        return "That was all.</think>Done.<|im_end|>"
    call = call.replace('\\"', '"').replace("NUMBER", str(done))  # undo a client's escaping of the JSON quotes
    return f"Step {done} is next.</think><tool_call>{call}</tool_call><|im_end|>"


class ScriptedAnswers(AdapterLogitsProcessor):
    def __init__(self, vllm_config, device, is_pin_memory):
        super().__init__(vllm_config, device, is_pin_memory)
        self._tokenizer = Tokenizer.from_file(str(Path(vllm_config.model_config.model, "tokenizer.json")))
        self._closing = [self._tokenizer.token_to_id(token) for token in CLOSING]

    def is_argmax_invariant(self):
        return False

    def new_req_logits_processor(self, params):
        answer = []

        def force(prompt_ids, output_ids, logits):
            if not answer:
                prompt = self._tokenizer.decode(prompt_ids, skip_special_tokens=False)
                answer.extend(self._tokenizer.encode(answer_to(prompt)).ids)

            choices = self._closing
            if list(output_ids) == answer[: len(output_ids)]:
                choices = [answer[min(len(output_ids), len(answer) - 1)], *choices]

            # A client's JSON schema or forced tool call has masked the tokens that do not fit it.
            is_allowed = logits.isfinite().tolist()
            token = next((token for token in choices if is_allowed[token]), is_allowed.index(True))
            logits.fill_(float("-inf"))
            logits[token] = 0.0
            return logits

        return force
