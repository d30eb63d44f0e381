"""Order RAG documents for the longest prefix cache hit. Run it twice, or with other questions.

kvmesh agent &
python examples/order.py HuggingFaceTB/SmolLM2-135M-Instruct "A question?" DOCUMENT.txt …
"""

import sys
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import kvmesh
from kvmesh.engines.transformers import MeshModel

if len(sys.argv) < 4:
    sys.exit(__doc__)
name, question, *files = sys.argv[1:]
tokenizer: Any = AutoTokenizer.from_pretrained(name)
model = AutoModelForCausalLM.from_pretrained(name, dtype="float32")


def ids(text: str) -> list[int]:
    """Each part of the prompt is tokenized alone, so that its tokens are the same at every position."""
    return list(tokenizer(text, add_special_tokens=False)["input_ids"])


prefix = ids("Answer from these documents.\n\n")
documents = [ids(Path(file).read_text() + "\n\n") for file in files]
with kvmesh.connect() as mesh, MeshModel(model, mesh, chunk_tokens=64) as engine:
    order = mesh.order(engine.space, prefix, documents)
    print("order:", ", ".join(files[index] for index in order))
    prompt = [
        *prefix,
        *(token for index in order for token in documents[index]),
        *ids(f"Question: {question}\nAnswer:"),
    ]
    result = engine.generate(torch.tensor([prompt]), max_new_tokens=24, do_sample=False)
print(f"reused {result.tokens_reused} of {result.prompt_tokens} tokens")
print(" ".join(tokenizer.decode(result.answers[0], skip_special_tokens=True).split()))
