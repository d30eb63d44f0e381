"""Documents that are computed once and then used at any place of a prompt. This is approximate: see docs/state.md.

kvmesh agent &
kvmesh check HuggingFaceTB/SmolLM2-360M-Instruct DOCUMENT.txt …
python examples/splice.py HuggingFaceTB/SmolLM2-360M-Instruct "A question?" DOCUMENT.txt …

With ``--sibling HuggingFaceTB/SmolLM2-360M`` in both commands, that model computes the documents. Its state costs more
right answers.
"""

import argparse
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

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
    """Each part of the prompt is tokenized alone, so that its tokens are the same at every place."""
    return list(tokenizer(text, add_special_tokens=False)["input_ids"])


front = ids("Answer from these documents.\n\n")
documents = [ids(file.read_text() + "\n\n") for file in arguments.files]
with MeshModel(AutoModelForCausalLM.from_pretrained(arguments.sibling) if arguments.sibling else model) as warmer:
    print(f"computed {warmer.warm(documents, front=front)} tokens ahead of time")
    sibling = warmer.space if arguments.sibling else None
with MeshModel(model) as engine:
    for turned in (documents, documents[::-1]):
        texts = [token for document in turned for token in document]
        prompt = torch.tensor([[*front, *texts, *ids(f"Question: {arguments.question}\nAnswer:")]])
        result = engine.generate(prompt, near=documents, sibling=sibling, max_new_tokens=24, do_sample=False)
        print(f"computed {result.tokens_computed} of {result.prompt_tokens} tokens, spliced {result.tokens_spliced}")
        print(" ", " ".join(tokenizer.decode(result.answers[0], skip_special_tokens=True).split()))
