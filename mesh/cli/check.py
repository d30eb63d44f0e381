"""``kvmesh check``: whether a model gives the same answers on state that is taken over from other places."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvmesh.cli.files import json_items, read_text
from kvmesh.cli.options import AsJson
from kvmesh.cli.output import Column, print_json, print_line, print_note, print_table
from kvmesh.transport.errors import SettingsError

if TYPE_CHECKING:
    from kvmesh.engines.transformers.splice.check import Question
    from kvmesh.keys.namespace import Namespace


def check(
    model: Annotated[str, typer.Argument(metavar="MODEL", help="A transformers model: its directory or name.")],
    files: Annotated[list[Path], typer.Argument(metavar="FILE", help="Sample documents, typical of your prompts.")],
    questions: Annotated[
        Path | None,
        typer.Option(
            metavar="Q.jsonl",
            help='JSON lines with "question", the expected "answer", and optionally the FILE as "document".',
            show_default="none, and the check cannot pass",
        ),
    ] = None,
    equal: Annotated[
        float, typer.Option(min=0, max=1, metavar="SHARE", help="Minimum next-token agreement with a full prefill.")
    ] = 0.95,
    lost: Annotated[
        float, typer.Option(min=0, max=1, metavar="SHARE", help="Largest fraction of correct answers that may be lost.")
    ] = 0.05,
    sibling: Annotated[
        str | None,
        typer.Option(metavar="MODEL", help="Check cross-model KV reuse: use the KV cache of this same-shape model."),
    ] = None,
    revision: Annotated[
        str | None, typer.Option(metavar="TEXT", help="The revision that you pass to MeshModel, if any.")
    ] = None,
    dtype: Annotated[
        str | None,
        typer.Option(metavar="TYPE", help="The model's dtype, such as bfloat16.", show_default="from the checkpoint"),
    ] = None,
    device: Annotated[str, typer.Option(metavar="DEVICE", help="The torch device, such as cuda.")] = "cpu",
    as_json: AsJson = False,
) -> int:
    """Measure the accuracy of non-prefix KV reuse (experimental).

    Non-prefix and cross-model KV reuse, MeshModel.generate(near=...), are approximate. This compares their output on
    your documents with a full prefill, and saves the result for this model, user and host. near= needs a passed check.
    """
    asked = [] if questions is None else _questions(questions)
    names = Counter(path.name for path in files)
    documents = {path.name if names[path.name] == 1 else str(path): read_text(path, "FILE") for path in files}
    if unknown := {one.document for one in asked if one.document} - documents.keys():
        raise SettingsError(f"--questions {questions}: {min(unknown)!r} is not one of the FILEs")
    try:
        import torch
        from transformers import AutoModelForCausalLM, AutoTokenizer
    except ImportError:
        raise SettingsError("kvmesh check needs transformers: `pip install transformers`") from None
    from msgspec.structs import asdict

    from kvmesh.engines.transformers.identity import ModelIdentity
    from kvmesh.engines.transformers.splice import check as checking
    from kvmesh.engines.transformers.splice.verdicts import save_verdict, verdict_file
    from kvmesh.limits import CHUNK_TOKENS_DEFAULT

    if dtype is not None and not isinstance(getattr(torch, dtype, None), torch.dtype):
        raise SettingsError(f"--dtype {dtype}: use float32, bfloat16 or float16")

    def read(kind: Any, name: str, what: str, **how: Any) -> Any:
        try:
            return kind.from_pretrained(name, **how)
        except (OSError, ValueError) as error:
            reason = str(error).strip().partition("\n")[0]
            raise SettingsError(f"the {what} {name!r} cannot be loaded: {reason}") from None

    def load(name: str) -> Any:
        model = read(AutoModelForCausalLM, name, "model", **({} if dtype is None else {"dtype": dtype})).eval()
        try:
            return model.to(device)
        except (RuntimeError, AssertionError) as error:  # no such device, or too little memory there
            raise SettingsError(f"--device {device}: {str(error).strip().partition(chr(10))[0]}") from None

    def space_of(model: Any, revision: str | None) -> Namespace:
        return ModelIdentity(model, name=None, revision=revision, tenant="", chunk_tokens=CHUNK_TOKENS_DEFAULT).space

    loaded, other = load(model), None if sibling is None else load(sibling)
    tokenizer = read(AutoTokenizer, model, "tokenizer of")
    space, their_space = space_of(loaded, revision), None if other is None else space_of(other, None)
    if their_space is not None and their_space.tensors != space.tensors:
        raise SettingsError(f"--sibling {sibling}: its KV cache shape differs from that of {model}")
    found = checking.check(loaded, tokenizer, documents, asked, other)
    verdict = found.verdict(equal, lost)
    if not verdict.answers and any(one.answer for one in asked):
        print_note("no answer could be compared: even with a full prefill, no reply has the expected answer")
    elif not verdict.answers:
        print_note('no answer was compared, only next tokens: pass --questions with an "answer" for each')
    save_verdict(space, verdict, their_space)
    if as_json:
        print_json({"model": model, **asdict(verdict), "time_share": found.time_share})
    else:
        rows = [
            ["next-token agreement", f"{verdict.equal:.1%} of {verdict.positions:,}"],
            ["KL divergence", f"{verdict.kl:.4f}"],
            ["correct answers lost", f"{verdict.lost} of {verdict.answers}"],
            ["TTFT, without load time", f"{found.time_share:.0%} of a full prefill"],
        ]
        print_table((Column("metric"), Column("value", number=True)), rows)
        print_line("")
        print_line(
            f"{'passed' if verdict.passed else 'failed'}: near= is {'allowed' if verdict.passed else 'refused'}"
            f" for this model ({verdict_file()})"
            if verdict.answers
            else "failed: a pass needs answers; an earlier result stays"
        )
    return 0 if verdict.passed else 1


def _questions(path: Path) -> list[Question]:
    """Field names may have capitals, as from a spreadsheet, and "answers" may list several, as in SQuAD."""
    from kvmesh.engines.transformers.splice.check import Question

    found, unknown = [], set[str]()
    for where, item in json_items(read_text(path, "--questions"), f"--questions {path}"):
        fields = {name.strip().lower(): value for name, value in item.items()} if isinstance(item, dict) else {}
        question, document = fields.pop("question", None), fields.pop("document", None) or ""
        if not isinstance(question, str) or not isinstance(document, str):
            raise SettingsError(f'{where}: expected {{"question": "…", "answer": "…", "document": "FILE"}}')
        answers = [*_answers(fields.pop("answer", None), where), *_answers(fields.pop("answers", None), where)]
        found.append(Question(question, answers[0] if answers else "", document, tuple(answers[1:])))
        unknown |= fields.keys()
    if not found:
        raise SettingsError(f"--questions {path} has no questions")
    if unknown:
        names = ", ".join(map(repr, sorted(unknown)))
        print_note(f'--questions {path}: ignoring {names}; the fields are "question", "answer" and "document"')
    return found


def _answers(value: Any, where: str) -> list[str]:
    value = value["text"] if isinstance(value, dict) and "text" in value else value
    if isinstance(value, list):
        return [answer for one in value for answer in _answers(one, where)]
    if isinstance(value, dict | bool):
        raise SettingsError(f"{where}: an answer is a text, a number, or a list of them")
    return [str(value)] if value is not None and str(value).strip() else []
