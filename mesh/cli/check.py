"""``kvmesh check``: measures a model's accuracy with non-prefix and cross-model KV reuse."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvmesh.base.errors import SettingsError
from kvmesh.base.extras import install_command
from kvmesh.cli.flags.options import AsJson
from kvmesh.cli.inputs.files import json_items, read_text
from kvmesh.cli.output.printing import Column, print_json, print_line, print_note, print_table

if TYPE_CHECKING:
    from kvmesh.engines.transformers.splice.check import Question
    from kvmesh.engines.transformers.splice.verdicts import Verdict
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
    documents = _documents(files)
    unknown = {question.document for question in asked if question.document} - documents.keys()
    if unknown:
        raise SettingsError(f"--questions {questions}: {min(unknown)!r} is not one of the FILEs")

    try:
        import torch
        from transformers import AutoTokenizer
    except ImportError:
        raise SettingsError(f"kvmesh check needs transformers: {install_command('transformers')}") from None
    from msgspec.structs import asdict

    from kvmesh.engines.transformers.splice import check as checking
    from kvmesh.engines.transformers.splice.verdicts import save_verdict

    if dtype is not None and not isinstance(getattr(torch, dtype, None), torch.dtype):
        raise SettingsError(f"--dtype {dtype}: use float32, bfloat16 or float16")

    loaded = _load_model(model, dtype, device)
    sibling_model = None if sibling is None else _load_model(sibling, dtype, device)
    tokenizer = _from_pretrained(AutoTokenizer, model, "tokenizer of")
    space = _space_of(loaded, revision)
    sibling_space = None if sibling_model is None else _space_of(sibling_model, None)
    if sibling_space is not None and sibling_space.tensors != space.tensors:
        raise SettingsError(f"--sibling {sibling}: its KV cache shape differs from that of {model}")

    result = checking.check(loaded, tokenizer, documents, asked, sibling_model)
    verdict = result.verdict(equal, lost)
    if not verdict.answers:
        _note_no_answers(asked)
    save_verdict(space, verdict, sibling_space)

    if as_json:
        print_json({"model": model, **asdict(verdict), "time_share": result.time_share})
    else:
        _print_verdict(verdict, result.time_share)
    return 0 if verdict.passed else 1


def _documents(files: list[Path]) -> dict[str, str]:
    """The text of each file, by its name, or by its path if the name is ambiguous."""
    names = Counter(path.name for path in files)
    documents = {}
    for path in files:
        name = path.name if names[path.name] == 1 else str(path)
        documents[name] = read_text(path, "FILE")
    return documents


def _from_pretrained(auto_class: Any, name: str, what: str, **arguments: Any) -> Any:
    try:
        return auto_class.from_pretrained(name, **arguments)
    except (OSError, ValueError) as error:
        raise SettingsError(f"the {what} {name!r} cannot be loaded: {_first_line(error)}") from None


def _load_model(name: str, dtype: str | None, device: str) -> Any:
    from transformers import AutoModelForCausalLM

    arguments = {} if dtype is None else {"dtype": dtype}
    model = _from_pretrained(AutoModelForCausalLM, name, "model", **arguments).eval()
    try:
        return model.to(device)
    except (RuntimeError, AssertionError) as error:  # no such device, or too little memory there
        raise SettingsError(f"--device {device}: {_first_line(error)}") from None


def _first_line(error: Exception) -> str:
    return str(error).strip().partition("\n")[0]


def _space_of(model: Any, revision: str | None) -> Namespace:
    from kvmesh.base.limits import CHUNK_TOKENS_DEFAULT
    from kvmesh.engines.transformers.identity import ModelIdentity

    return ModelIdentity(model, name=None, revision=revision, tenant="", chunk_tokens=CHUNK_TOKENS_DEFAULT).space


def _note_no_answers(questions: list[Question]) -> None:
    if any(question.answer for question in questions):
        print_note("no answer could be compared: even with a full prefill, no reply has the expected answer")
    else:
        print_note('no answer was compared, only next tokens: pass --questions with an "answer" for each')


def _print_verdict(verdict: Verdict, time_share: float) -> None:
    from kvmesh.engines.transformers.splice.verdicts import verdict_file

    rows = [
        ["next-token agreement", f"{verdict.equal:.1%} of {verdict.positions:,}"],
        ["KL divergence", f"{verdict.kl:.4f}"],
        ["correct answers lost", f"{verdict.lost} of {verdict.answers}"],
        ["TTFT, without load time", f"{time_share:.0%} of a full prefill"],
    ]
    print_table((Column("metric"), Column("value", number=True)), rows)
    print_line("")

    if not verdict.answers:
        print_line("failed: there were no expected answers to check; any earlier result is kept")
    elif verdict.passed:
        print_line(f"passed: near= is allowed for this model ({verdict_file()})")
    else:
        print_line(f"failed: near= is refused for this model ({verdict_file()})")


def _questions(path: Path) -> list[Question]:
    """Read --questions. Field names are case-insensitive (spreadsheet exports); SQuAD's "answers" list works too."""
    from kvmesh.engines.transformers.splice.check import Question

    questions = []
    unknown: set[str] = set()
    for where, item in json_items(read_text(path, "--questions"), f"--questions {path}"):
        fields = {}
        if isinstance(item, dict):
            fields = {name.strip().lower(): value for name, value in item.items()}

        question = fields.pop("question", None)
        document = fields.pop("document", None) or ""
        if not isinstance(question, str) or not isinstance(document, str):
            raise SettingsError(f'{where}: expected {{"question": "…", "answer": "…", "document": "FILE"}}')

        answers = [*_answers(fields.pop("answer", None), where), *_answers(fields.pop("answers", None), where)]
        answer, *alternatives = answers or [""]
        questions.append(Question(question, answer, document, tuple(alternatives)))
        unknown |= fields.keys()

    if not questions:
        raise SettingsError(f"--questions {path} has no questions")
    if unknown:
        names = ", ".join(map(repr, sorted(unknown)))
        print_note(f'--questions {path}: ignoring {names}; the fields are "question", "answer" and "document"')
    return questions


def _answers(value: Any, where: str) -> list[str]:
    if isinstance(value, dict) and "text" in value:
        value = value["text"]

    if isinstance(value, list):
        return [answer for item in value for answer in _answers(item, where)]
    if isinstance(value, dict | bool):
        raise SettingsError(f"{where}: an answer must be a string, a number, or a list of them")
    if value is None or not str(value).strip():
        return []
    return [str(value)]
