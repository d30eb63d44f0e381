"""Share multimodal encoder outputs: an image is encoded once, on any node. Without a GPU that takes minutes.

pip install pillow
kvmesh agent &
python examples/images.py HuggingFaceTB/SmolVLM-256M-Instruct PHOTO.jpg "What is this?" "What colour is it?"
"""

import sys
from typing import Any

from transformers import AutoModelForImageTextToText, AutoProcessor

from kvmesh.engines.transformers import MeshModel

if len(sys.argv) < 4:
    sys.exit(__doc__)
name, photo, *questions = sys.argv[1:]
processor: Any = AutoProcessor
processor = processor.from_pretrained(name)
model = AutoModelForImageTextToText.from_pretrained(name)

with MeshModel(model) as engine:
    for question in questions:
        messages = [{"role": "user", "content": [{"type": "image", "path": photo}, {"type": "text", "text": question}]}]
        inputs = processor.apply_chat_template(
            messages, add_generation_prompt=True, tokenize=True, return_dict=True, return_tensors="pt"
        )
        result = engine.generate(**inputs, max_new_tokens=24, do_sample=False)
        how = "encoder output from the mesh" if result.encoder_outputs_reused else "encoded"
        print(f"{how}, TTFT {result.ttft_s:.2f} s")
        print(" ", " ".join(processor.decode(result.answers[0], skip_special_tokens=True).split()))
