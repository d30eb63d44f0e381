"""Multi-turn chat on two alternating nodes: each turn loads the KV cache of the earlier turns from the mesh.

    kvmesh agent --name a --socket a.sock &
    kvmesh agent --name b --socket b.sock --mesh-port 0 --gossip-port 0 --join 127.0.0.1:7951 &
    python examples/chat.py HuggingFaceTB/SmolLM2-135M-Instruct a.sock b.sock

Behind a round-robin load balancer, each node would otherwise prefill the other's turns again. Here both nodes are on
this host, and their engines in this process; separate hosts work the same way.
"""

import sys
from itertools import cycle
from typing import Any

from transformers import AutoModelForCausalLM, AutoTokenizer

from kvmesh.engines.transformers import MeshModel

if len(sys.argv) < 3:
    sys.exit(__doc__)
name, *sockets = sys.argv[1:]
tokenizer: Any = AutoTokenizer.from_pretrained(name)
model = AutoModelForCausalLM.from_pretrained(name, dtype="float32")
# Small chunks suit a short chat, since the tokens after the last whole chunk are prefilled again.
engines = [MeshModel(model, socket, chunk_tokens=32) for socket in sockets]

messages = []
print("Ask something. An empty line ends the chat.")
for engine, socket in cycle(zip(engines, sockets, strict=True)):
    question = sys.stdin.readline().strip()
    if not question:
        break
    messages.append({"role": "user", "content": question})
    chat = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_tensors="pt", return_dict=True)
    result = engine.generate(**chat, max_new_tokens=100, do_sample=False)
    answer = tokenizer.decode(result.answers[0], skip_special_tokens=True)
    messages.append({"role": "assistant", "content": answer})
    print(f"\n{answer}\n")
    print(
        f"[{socket}: reused {result.tokens_reused} of {result.prompt_tokens} tokens, "
        f"{result.tokens_fetched} fetched from the peer; TTFT {result.ttft_s:.2f} s]"
    )
    if result.mesh_error:
        print(f"[without the mesh: {result.mesh_error}]")
