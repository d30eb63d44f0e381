"""A tiny random model for real vLLM, whose reasoning and tool calls are forced by `scripted_answers`.

The tokenizer has one token per byte. Like Qwen3.6's, the chat template puts the tools first, allows one system message,
renders reasoning only after the last user message, and ends with tokens that the next turn's prompt may lack.
"""

import json

import numpy as np
from safetensors.numpy import save_file
from tokenizers import AddedToken, Tokenizer, decoders, models, pre_tokenizers

END = "<|im_end|>"
MARKS = ("<think>", "</think>", "<tool_call>", "</tool_call>")
WIDTH = 32
TEMPLATE = """{% set last = namespace(user=0) %}
{% for message in messages if message.role != 'system' %}
{% if message.role == 'user' %}{% set last.user = loop.index %}{% endif %}
{% endfor %}
{% if tools %}<tools>{{ tools | tojson }}</tools>{% endif %}
{% for message in messages %}
{% if message.role == 'system' and not loop.first %}{{ raise_exception('a system message must be first') }}{% endif %}
<{{ message.role }}>
{% if message.reasoning_content and loop.index > last.user + (messages[0].role == 'system') %}
<think>{{ message.reasoning_content }}</think>
{% endif %}
{{ message.content or '' }}
{% for call in message.tool_calls or () %}
<tool_call>{{ {'name': call.function.name, 'arguments': call.function.arguments} | tojson }}</tool_call>
{% endfor %}
<|im_end|>
{% endfor %}
{% if add_generation_prompt %}<assistant>
<think>{% endif %}"""
FLAGS = (
    "--served-model-name", "m", "--enable-auto-tool-choice", "--tool-call-parser", "hermes",
    "--reasoning-parser", "qwen3", "--logits-processors", "tests.vllm.scripted_answers:ScriptedAnswers",
    "--max-num-seqs", "4",
)  # fmt: skip


def task(times, tool, **arguments):
    """A user message that makes the scripted model call `tool`, `times` times.

    The text NUMBER in `arguments` is replaced by each call's index, from 0.
    """
    return f"[[{times} {json.dumps({'name': tool, 'arguments': arguments})}]]"


def save_model(folder):
    folder.mkdir()
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({letter: number for number, letter in enumerate(alphabet)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens([END])
    tokenizer.add_tokens([AddedToken(mark, normalized=False) for mark in MARKS])
    tokenizer.save(str(folder / "tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": END, "chat_template": TEMPLATE}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))

    config = {
        "architectures": ["LlamaForCausalLM"], "model_type": "llama", "vocab_size": tokenizer.get_vocab_size(),
        "hidden_size": WIDTH, "intermediate_size": WIDTH, "num_hidden_layers": 1, "num_attention_heads": 1,
        "max_position_embeddings": 262_144, "tie_word_embeddings": True, "eos_token_id": tokenizer.token_to_id(END),
    }  # fmt: skip
    (folder / "config.json").write_text(json.dumps(config))

    shapes = {"embed_tokens": (config["vocab_size"], WIDTH), "norm": (WIDTH,)}
    shapes |= {f"layers.0.{name}_layernorm": (WIDTH,) for name in ("input", "post_attention")}
    shapes |= {f"layers.0.self_attn.{name}_proj": (WIDTH, WIDTH) for name in "qkvo"}
    shapes |= {f"layers.0.mlp.{name}_proj": (WIDTH, WIDTH) for name in ("gate", "up", "down")}
    _save_random({f"model.{name}.weight": shape for name, shape in shapes.items()}, folder / "model.safetensors")
    return folder


def save_adapter(folder):
    folder.mkdir()
    place = "base_model.model.model.layers.0.self_attn.v_proj.lora_"
    _save_random({f"{place}A.weight": (8, WIDTH), f"{place}B.weight": (WIDTH, 8)}, folder / "adapter_model.safetensors")
    config = {"peft_type": "LORA", "r": 8, "lora_alpha": 16, "target_modules": ["v_proj"]}
    (folder / "adapter_config.json").write_text(json.dumps(config))
    return folder


def _save_random(shapes, path):
    rng = np.random.default_rng(0)
    save_file({name: rng.normal(0, 0.1, shape).astype("f4") for name, shape in shapes.items()}, str(path))
