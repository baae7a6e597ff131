"""The responses of an RL run's result beside those of its initial policy, for the closing lines."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from rlhf_cli.errors import message
from rlhf_cli.reporting.analysis.stored import StoredResponse, evaluation_files, stream_responses
from rlhf_cli.training.rl.alarms import LENGTH
from rlhf_cli.training.rl.state import RlState

MAX_CHARS = 200  # of a text, where the terminal does not limit it
MIN_CHARS = 30
LABEL_WIDTH = len("  before: ")
GAP = " ... "


def describe_length(state: RlState, metrics: Mapping[str, float], whose: str) -> list[str]:
    """Return a line with the mean length before and after, from training if no prompts were held out.

    Args:
        metrics: The evaluation of the result.
        whose: Names the policy of that evaluation.
    """
    if "eval_length" in metrics and "eval_length" in state.history.first_eval:
        change = f"{state.history.first_eval['eval_length']:.1f} → {metrics['eval_length']:.1f}"
        return [f"held-out responses of {whose}: mean length {change} tokens"]
    if state.history.evaluations or len(state.history.watched) < 2:
        return []
    change = f"{state.history.watched[0][LENGTH]:.1f} → {state.history.watched[-1][LENGTH]:.1f}"
    return [f"training responses, from iteration 1 to {state.iteration}: mean length {change} tokens"]


def describe_response(run_dir: Path, iteration: int, width: int) -> list[str]:
    """Return the lines of the first held-out prompt whose response has changed by `iteration`, or else of the first."""
    files = evaluation_files(run_dir)
    if 0 not in files or iteration not in files:
        return []
    pairs = [
        (before, after)
        for before, after in zip(stream_responses(files[0]), stream_responses(files[iteration]), strict=False)
        if (before.prompt, before.images) == (after.prompt, after.images)  # an environment may open differently
    ]
    if not pairs:
        return []
    before, after = next((pair for pair in pairs if pair[0].text != pair[1].text), pairs[0])
    num_chars = max(MIN_CHARS, min(MAX_CHARS, width - LABEL_WIDTH))
    return [
        f"  prompt: {_on_one_line(after.prompt, num_chars)}",
        *(f"  image:  {path}" for path in after.images),
        f"  before: {_shown(before, num_chars)}",
        f"  after:  {'(the same)' if before.text == after.text else _shown(after, num_chars)}",
    ]


def _shown(response: StoredResponse, num_chars: int) -> str:
    mark = "(truncated) " if response.ending == "length" else ""
    return mark + (_on_one_line(response.text, num_chars - len(mark)) or "(empty)")


def _on_one_line(text: str, num_chars: int) -> str:
    """Omit the middle of a long text, since loops and a conversation's last question come at the end."""
    line = message(text.strip())  # escapes take room, and a cut URL could not be redacted
    line = line.replace("\n", " \\n ")  # without the blanks, a question and a following x=5 would look like a URL
    half = (num_chars - len(GAP)) // 2
    return line if len(line) <= num_chars else f"{line[:half]}{GAP}{line[-half:]}"
