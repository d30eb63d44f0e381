"""Generate with Hugging Face transformers, and share the KV cache with every node of the mesh.

    kvmesh agent &    # once on each host
    python examples/transformers_generate.py HuggingFaceTB/SmolLM2-135M-Instruct "$(cat README.md)"

Run it twice, here or on two nodes: the second run loads the prefix from the mesh instead of prefilling it. Only whole
chunks of 256 tokens are shared, so a shorter prompt never hits. Without a local agent it runs as plain transformers.
"""

import sys

from transformers import AutoModelForCausalLM, AutoTokenizer

from kvmesh.engines.transformers import MeshModel

if len(sys.argv) != 3:
    sys.exit(__doc__)
name, prompt = sys.argv[1:]
tokenizer = AutoTokenizer.from_pretrained(name)
model = AutoModelForCausalLM.from_pretrained(name, dtype="float32")

# MeshModel adds the shared cache. It finds the local agent by KVMESH_SOCKET or at the default path.
engine = MeshModel(model)

inputs = tokenizer(prompt, return_tensors="pt")
result = engine.generate(inputs.input_ids, max_new_tokens=32, do_sample=False)  # all arguments of model.generate

print(tokenizer.decode(result.sequences[0, result.prompt_tokens :], skip_special_tokens=True))
print(f"reused {result.tokens_reused} of {result.prompt_tokens} tokens; TTFT {result.ttft_s:.3f} s")
if result.mesh_error:
    print(f"without the mesh: {result.mesh_error}")
engine.close()
