"""RAG on two nodes: several questions about one long document, which only the first node prefills.

    kvmesh agent --name a --socket a.sock &
    kvmesh agent --name b --socket b.sock --mesh-port 0 --gossip-port 0 --join 127.0.0.1:7951 &
    python examples/rag.py HuggingFaceTB/SmolLM2-135M-Instruct a.sock b.sock [DOCUMENT.txt "A question?" …]

Retrieval is left out: the document stands for its result. It comes before the question, so that all prompts share a
prefix. Node a answers the first question, and node b all others in one batch, so give at least two.
"""

import sys
from pathlib import Path
from typing import Any

from transformers import AutoModelForCausalLM, AutoTokenizer

from kvmesh.engines.transformers import Generation, MeshModel

DOCUMENT = Path(__file__).parents[1] / "docs/life-of-a-prompt.md"
QUESTIONS = ["What is a chunk?", "What is a namespace?", "Which chunks are evicted first?"]

if len(sys.argv) < 4:
    sys.exit(__doc__)
name, socket_a, socket_b, *given = sys.argv[1:]
document = (Path(given[0]) if given else DOCUMENT).read_text()
questions = given[1:] or QUESTIONS

tokenizer: Any = AutoTokenizer.from_pretrained(name)
model = AutoModelForCausalLM.from_pretrained(name, dtype="float32")


def ask(engine: MeshModel, questions: list[str], *, use_mesh: bool = True) -> Generation:
    """Answer the questions in one batch, padded on the left."""
    chats = [[{"role": "user", "content": f"{document}\n\n{question}"}] for question in questions]
    batch = tokenizer.apply_chat_template(
        chats,
        add_generation_prompt=True,
        padding=True,
        return_tensors="pt",
        return_dict=True,
        tokenizer_kwargs={"padding_side": "left"},
    )
    result = engine.generate(**batch, use_mesh=use_mesh, max_new_tokens=32, do_sample=False)
    way = "with the mesh" if use_mesh else "without it"
    print(
        f"  {way}: TTFT {result.ttft_s:.2f} s; "
        f"reused {result.tokens_reused} of {result.prompt_tokens} tokens, fetched {result.bytes_moved / 1e6:.1f} MB"
    )
    return result


with MeshModel(model, socket_a, chunk_tokens=128) as node_a, MeshModel(model, socket_b, chunk_tokens=128) as node_b:
    print("Node a, one question: the document is not cached yet")
    answers = tokenizer.batch_decode(ask(node_a, questions[:1]).answers, skip_special_tokens=True)
    print(f"Node b, {len(questions) - 1} questions in one batch")
    ask(node_b, questions[1:], use_mesh=False)
    answers += tokenizer.batch_decode(ask(node_b, questions[1:]).answers, skip_special_tokens=True)
for question, answer in zip(questions, answers, strict=True):
    print(f"\n{question}\n  {' '.join(answer.split())}")
