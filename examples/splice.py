"""Non-prefix KV reuse (experimental, approximate): prefill documents once, use them at any position. See docs/rag.md.

kvmesh agent &
kvmesh check HuggingFaceTB/SmolLM2-360M-Instruct DOCUMENT.txt … --questions Q.jsonl
python examples/splice.py HuggingFaceTB/SmolLM2-360M-Instruct "A question?" DOCUMENT.txt …

For cross-model KV reuse, add `--sibling HuggingFaceTB/SmolLM2-360M` to both commands: that model then prefills the
documents, which costs more accuracy.
"""

import argparse
import sys
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from kvmesh import KVMeshError
from kvmesh.engines.transformers import MeshModel

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("model")
parser.add_argument("question")
parser.add_argument("files", nargs="+", type=Path)
parser.add_argument("--sibling")
arguments = parser.parse_args()
tokenizer: Any = AutoTokenizer.from_pretrained(arguments.model)
model = AutoModelForCausalLM.from_pretrained(arguments.model)


def ids(text: str) -> list[int]:
    """Each part of the prompt is tokenized alone, so that its tokens are the same at every position."""
    return list(tokenizer(text, add_special_tokens=False)["input_ids"])


# The prompts have the format that ``kvmesh check`` tests. With another format, reuse may cost more accuracy.
system = "Answer only from the documents, in one short sentence, and give numbers and names as they stand there."
text = f"{system}\n\nPLACE"
if tokenizer.chat_template:
    messages = [{"role": "system", "content": system}, {"role": "user", "content": "PLACE"}]
    text = tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True)
before, after = text.split("PLACE")
prefix = ids(f"{before}Documents:\n\n")
question = ids(f"Question: {arguments.question}{after}")
documents = [ids(f"{file.read_text().strip()}\n\n") for file in arguments.files]

try:
    with MeshModel(AutoModelForCausalLM.from_pretrained(arguments.sibling) if arguments.sibling else model) as warmer:
        print(f"prefilled {warmer.warm(documents, front=prefix)} tokens ahead of time")
        sibling = warmer.space if arguments.sibling else None
    with MeshModel(model) as engine:
        for ordered in (documents, documents[::-1]):
            prompt = torch.tensor([[*prefix, *(token for document in ordered for token in document), *question]])
            result = engine.generate(prompt, near=documents, sibling=sibling, max_new_tokens=24, do_sample=False)
            print(
                f"prefilled {result.tokens_computed} of {result.prompt_tokens} tokens, spliced {result.tokens_spliced}"
            )
            print(" ", " ".join(tokenizer.decode(result.answers[0], skip_special_tokens=True).split()))
except KVMeshError as error:  # no agent runs, or the model has not passed its check
    sys.exit(str(error))
