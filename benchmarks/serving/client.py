"""Runs ``vllm bench serve`` once per line of stdin, a JSON list of flags, and prints each summary as a JSON line.

This script runs in vLLM's interpreter. It stays alive between runs, since importing vLLM takes as long as a run.
"""

from __future__ import annotations

import functools
import json
import os
import sys
from typing import Any


def _as_texts(get_samples: Any, flags: Any, tokenizer: Any, *more: Any, **named: Any) -> Any:
    """Decode a trace's token ids to text. Real clients send text, and vllm-router finds prefixes only in text."""
    samples = get_samples(flags, tokenizer, *more, **named)
    for sample in samples:
        if isinstance(sample.prompt, list):
            sample.prompt = tokenizer.decode(sample.prompt)
    return samples


def main() -> None:
    """Run one benchmark per line of stdin. vLLM's own output goes to stderr, so that stdout has only the summaries."""
    with os.fdopen(os.dup(1), "w") as replies:
        os.dup2(2, 1)
        from vllm.benchmarks import serve
        from vllm.utils.argparse_utils import FlexibleArgumentParser

        serve.get_samples = functools.partial(_as_texts, serve.get_samples)
        parser = FlexibleArgumentParser()
        serve.add_cli_args(parser)
        for line in sys.stdin:
            result = serve.main(parser.parse_args(json.loads(line)))
            sys.stdout.flush()
            summary = {name: value for name, value in result.items() if isinstance(value, int | float)}
            print(json.dumps(summary), file=replies, flush=True)


if __name__ == "__main__":
    main()
