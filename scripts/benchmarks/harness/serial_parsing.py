"""The CPU time of the main process while workers tokenize conversations. No number of cores shortens it."""

from __future__ import annotations

import gc
import tempfile
from typing import Any
from unittest import mock

from transformers import AutoTokenizer

from harness.probe import job_from_argv
from harness.stopwatch import Stopwatch
from rlhf_cli.data.prepare import workers
from rlhf_cli.data.prepare.text import prepare_text
from rlhf_cli.data.render.templates import resolve_template
from rlhf_cli.options.schema import DataConfig


def main(job: dict[str, Any]) -> None:
    tokenizer = AutoTokenizer.from_pretrained("policy")
    template = resolve_template("chatml", None, tokenizer)
    stopwatch = Stopwatch()
    mock.patch.object(workers, "available_cores", return_value=2).start()
    gc.freeze()  # as a rank does after its imports

    def prepare(path: str) -> tuple[int, float]:
        """Fill an empty cache as `rlhf sft conf=qwen3_8b` does. Returns the rows and the seconds."""
        with tempfile.TemporaryDirectory() as cache:
            data = DataConfig(path=path, cache_dir=cache, max_length=4096, validation_split_percentage=1)
            stopwatch.restart()
            prepared = prepare_text(data, tokenizer, "benchmark", template, print)
            return prepared.info[0]["kept"], stopwatch.seconds

    prepare("few.jsonl")  # late imports
    num_few, fixed_seconds = prepare("few.jsonl")
    if job["profile"]:
        stopwatch.start_profile()
    num_many, seconds = prepare("many.jsonl")
    count = num_many - num_few
    stopwatch.record(f"parsing a million conversations, from {count:,}", (seconds - fixed_seconds) * 1e6 / count)
    stopwatch.write(job["output"])


if __name__ == "__main__":
    main(job_from_argv())
