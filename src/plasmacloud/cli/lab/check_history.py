"""`plasma lab check-history`: check a history from the lab or from another tool for linearizability."""

import time
from pathlib import Path
from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.files.text_file import decode_text
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.named_file import write_page
from plasmacloud.cli.common.options import EXISTING_FILE, FILE, option

if TYPE_CHECKING:
    from plasmacloud.verify.models import Model
    from plasmacloud.verify.operations import Operation

MODEL_NAMES = ("register", "versioned", "counter", "list", "set", "text")


@click.command(
    name="check-history",
    epilog=examples(
        "plasma lab check-history etcd_000.log",
        "plasma lab check-history c10-bad.txt --model text --html c10-bad.html",
        "plasma lab check-history plasma-lab/20260101-120000/chainfire/pause/registers.jsonl",
    ),
)
@click.argument("file", type=EXISTING_FILE)
@option(
    "--model",
    "model_name",
    type=click.Choice(MODEL_NAMES),
    help="Data model to check against. [default: versioned for lab evidence, otherwise auto-detected]",
)
@option("--html", type=FILE, help="Also write an HTML report to this file.")
@option("--max-steps", type=click.IntRange(1), help="Maximum search steps per key. [default: 5000000]")
@option("--time-limit", type=click.FloatRange(0, min_open=True), help="Time limit for the search, in seconds.")
@click.pass_context
def check_history(
    ctx: click.Context,
    file: Path,
    model_name: str | None,
    html: Path | None,
    max_steps: int | None,
    time_limit: float | None,
) -> None:
    """Check whether the history in FILE is linearizable.

    FILE is a registers.jsonl from lab evidence, a Jepsen log, a history.edn or a history.txt. Exit status: 0 if the
    history is linearizable, 1 if it is not, 4 if the search reached a limit without a result, 8 if the file is not a
    readable history or contains no completed operation.
    """
    from plasmacloud.verify.counterexample import text
    from plasmacloud.verify.linearizability import MAX_STEPS, check
    from plasmacloud.verify.linearizability_html import page
    from plasmacloud.verify.search import Answer

    history, model = _load(file, model_name)
    began = time.monotonic()
    result = check(history, model, max_steps=max_steps or MAX_STEPS, time_limit=time_limit, clock=time.monotonic)
    spent = time.monotonic() - began
    for example in result.violations():
        click.echo(text(example))
    for part in result.parts:
        if part.answer is Answer.UNKNOWN:
            click.echo(f"{part.key or file.name}: unknown, search stopped after {part.reason}")
    opened = sum(not op.known for op in history)
    click.echo(
        f"{result.answer.value}: {result.operations} operations ({opened} of unknown outcome) on {len(result.parts)} "
        f"keys, model {model.name}, {result.steps} steps, {spent:.2f} s"
    )
    if html is not None:
        write_page(html, page(result, file.name))
    codes = {Answer.OK: ExitCode.OK, Answer.VIOLATION: ExitCode.FAILED, Answer.UNKNOWN: ExitCode.OUTCOME_UNKNOWN}
    ctx.exit(codes[result.answer])


def _load(file: Path, model_name: str | None) -> "tuple[list[Operation], Model]":
    from plasmacloud.verify.files import decode_lines
    from plasmacloud.verify.history_import import UnreadableHistory, guess_model, read_history
    from plasmacloud.verify.models import MODELS
    from plasmacloud.verify.registers import RegisterOp, operations

    data = file.read_bytes()
    if file.suffix == ".jsonl":
        model = MODELS[model_name or "versioned"]()
        history = operations(decode_lines(data, RegisterOp, source=file.name))
    else:
        text = decode_text(data)
        model = MODELS[model_name or guess_model(text)]()
        history = read_history(text.split("\n"), model)
    if not any(op.known for op in history):
        raise UnreadableHistory(
            f"{file.name}: nothing to check: the history contains no completed operation",
            hint="a history must record completions (:ok) as well as invocations",
        )
    return history, model
