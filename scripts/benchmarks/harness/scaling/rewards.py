"""The reward function and the environment of scaling.py. As a script, it times `open_reward` on a file of rows."""

from __future__ import annotations

import json
import resource
import time
from pathlib import Path
from typing import Any


def spaces(completions: list[str]) -> list[float]:
    return [float(text.count(" ")) for text in completions]


class Game:
    def reset(self, prompt: str, **row: Any) -> None:
        self._prompt = prompt

    def look(self) -> str:
        """Return the prompt."""
        return self._prompt

    def get_reward(self) -> float:
        return float(len(self._prompt))


def main() -> None:
    """Print the CPU seconds of scoring, without those of the first response, which loads what the source needs."""
    import psutil

    from harness.probe import job_from_argv
    from rlhf_cli.reward import open_reward

    def seconds() -> float:
        ended = resource.getrusage(resource.RUSAGE_CHILDREN)
        running = sum(sum(child.cpu_times()[:4]) for child in psutil.Process().children(recursive=True))
        return time.process_time() + ended.ru_utime + ended.ru_stime + running

    job = job_from_argv()
    first, *rows = map(json.loads, Path(job["rows"]).read_bytes().splitlines())
    scorer = open_reward(device="cpu", **job["source"])

    def score(rows: list[dict[str, str]]) -> None:
        columns = {name: [row[name] for row in rows] for name in first}
        scores = scorer.score(columns.pop("prompt"), columns.pop("response"), columns)
        assert None not in scores

    score([first])
    began = seconds()
    score(rows)
    print(seconds() - began)


if __name__ == "__main__":
    main()
