"""A tiny BLIP-2 with random weights, whose output depends on the image. Its processor needs no torchvision."""

from __future__ import annotations

import json
from pathlib import Path

import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import Blip2Config, Blip2ForConditionalGeneration, LlamaConfig, PreTrainedTokenizerFast

from tests.vllm.hybrid_models import COMMON

IMAGE_TOKENS = 256
WIDTH = 256
SIDE = 56
TEMPLATE = (
    "{% for message in messages %}{% for part in message['content'] %}"
    "{{ part['text'] if part['type'] == 'text' else '' }}{% endfor %}{% endfor %}"
)


def save(folder: Path) -> Path:
    """Save the model, with a processor and a tokenizer whose words are ``w0`` to ``w1019``."""
    _model().save_pretrained(folder)
    _tokenizer().save_pretrained(folder)

    processor = {"processor_class": "Blip2Processor"}
    images = {"image_processor_type": "BlipImageProcessor", "size": {"height": SIDE, "width": SIDE}}
    (folder / "preprocessor_config.json").write_text(json.dumps(processor | images))
    (folder / "processor_config.json").write_text(json.dumps(processor | {"num_query_tokens": IMAGE_TOKENS}))
    return folder


def _model() -> Blip2ForConditionalGeneration:
    small = {"hidden_size": 128, "intermediate_size": 128, "num_hidden_layers": 1, "num_attention_heads": 2}
    text = LlamaConfig(
        **COMMON, hidden_size=WIDTH, intermediate_size=256, num_hidden_layers=2, max_position_embeddings=4096,
        architectures=["LlamaForCausalLM"],
    )  # fmt: skip
    config = Blip2Config(
        vision_config=small | {"image_size": SIDE, "patch_size": 14},
        qformer_config=small | {"encoder_hidden_size": 128},
        text_config=text.to_dict(),
        num_query_tokens=IMAGE_TOKENS,
        image_token_index=3,
    )

    torch.manual_seed(0)
    model = Blip2ForConditionalGeneration(config)
    for weight in model.parameters():
        if weight.ndim > 1:
            torch.nn.init.normal_(weight, std=0.1)
    return model


def _tokenizer() -> PreTrainedTokenizerFast:
    words = ["<unk>", "<s>", "</s>", "<image>", *(f"w{number}" for number in range(1020))]
    tokenizer = Tokenizer(models.WordLevel({word: number for number, word in enumerate(words)}, "<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    return PreTrainedTokenizerFast(
        tokenizer_object=tokenizer,
        unk_token="<unk>",
        bos_token="<s>",
        eos_token="</s>",
        chat_template=TEMPLATE,
        extra_special_tokens={"image_token": "<image>"},
    )
