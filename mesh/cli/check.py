"""``kvmesh check``: whether a model gives the same answers on state that is taken over from other places."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvmesh.cli.options import AsJson
from kvmesh.cli.output import Column, print_json, print_line, print_table
from kvmesh.cli.warm import read_text
from kvmesh.transport.errors import SettingsError

if TYPE_CHECKING:
    from kvmesh.engines.transformers.splice.check import Question
    from kvmesh.keys.namespace import Namespace


def check(
    model: Annotated[str, typer.Argument(metavar="MODEL", help="The folder of a transformers model, or its name.")],
    files: Annotated[list[Path], typer.Argument(metavar="FILE", help="Texts such as those of your prompts.")],
    questions: Annotated[
        Path | None,
        typer.Option(
            metavar="Q.jsonl",
            help='Lines such as {"question": "…", "answer": "38 euros", "document": "a.txt"}; only "question" must be.',
            show_default="to summarize",
        ),
    ] = None,
    equal: Annotated[
        float, typer.Option(min=0, max=1, metavar="SHARE", help="How many of the next tokens must be the same.")
    ] = 0.95,
    lost: Annotated[
        float, typer.Option(min=0, max=1, metavar="SHARE", help="How many of the right answers may be lost.")
    ] = 0.05,
    sibling: Annotated[
        str | None,
        typer.Option(metavar="MODEL", help="Check it on the state of this model, which has the same shape."),
    ] = None,
    revision: Annotated[
        str | None, typer.Option(metavar="TEXT", help="That of your MeshModel(…, revision=…), if it has one.")
    ] = None,
    dtype: Annotated[
        str | None,
        typer.Option(
            metavar="TYPE", help="That of your model, such as float32 or bfloat16.", show_default="as its files say"
        ),
    ] = None,
    device: Annotated[str, typer.Option(metavar="DEVICE", help="Where to compute, such as cuda.")] = "cpu",
    as_json: AsJson = False,
) -> int:
    """Check whether a model may use texts at other places.

    MeshModel.generate(near=...) is approximate. This compares its answers about your own texts with those on computed
    state, and remembers the result for this model, user and host. Without a passed check, near= is refused.
    """
    asked = [] if questions is None else _questions(questions)
    names = Counter(path.name for path in files)
    documents = {path.name if names[path.name] == 1 else str(path): read_text(path, "FILE") for path in files}
    if unknown := {one.document for one in asked if one.document} - documents.keys():
        raise SettingsError(f"--questions {questions}: {min(unknown)!r} is none of the FILEs")
    try:
        import torch
        from transformers import AutoModelForCausalLM, AutoTokenizer
    except ImportError:
        raise SettingsError("kvmesh check needs transformers: `pip install transformers`") from None
    from kvmesh.engines.transformers.identity import ModelIdentity
    from kvmesh.engines.transformers.splice import check as checking
    from kvmesh.engines.transformers.splice.verdicts import save_verdict, verdict_file
    from kvmesh.limits import CHUNK_TOKENS_DEFAULT

    if dtype is not None and not isinstance(getattr(torch, dtype, None), torch.dtype):
        raise SettingsError(f"--dtype {dtype}: write float32, bfloat16 or float16")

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
        raise SettingsError(f"--sibling {sibling}: its state has another shape than that of {model}")
    found = checking.check(loaded, tokenizer, documents, asked, other)
    verdict = found.verdict(equal, lost)
    save_verdict(space, verdict, their_space)
    if as_json:
        from msgspec.structs import asdict

        print_json({"model": model, **asdict(verdict), "time_share": found.time_share})
    else:
        rows = [
            ["next tokens that are the same", f"{verdict.equal:.1%} of {verdict.positions:,}"],
            ["difference of distributions (KL)", f"{verdict.kl:.4f}"],
            ["right answers that are lost", f"{verdict.lost} of {verdict.answers}"],
            ["time to the first token, without loading", f"{found.time_share:.0%} of computing all"],
        ]
        print_table((Column("figure"), Column("value", number=True)), rows)
        print_line("")
        print_line(
            f"{'passed' if verdict.passed else 'failed'}: near= is {'allowed' if verdict.passed else 'refused'}"
            f" for this model ({verdict_file()})"
        )
    return 0 if verdict.passed else 1


def _questions(path: Path) -> list[Question]:
    import msgspec

    from kvmesh.engines.transformers.splice.check import Question

    decoder, found = msgspec.json.Decoder(Question), []
    for number, line in enumerate(read_text(path, "--questions").split("\n"), 1):
        if line.strip():
            try:
                found.append(decoder.decode(line))
            except (msgspec.DecodeError, UnicodeDecodeError) as error:
                raise SettingsError(f"--questions {path}, line {number}: {error}") from None
    return found
