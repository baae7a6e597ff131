"""How often a judge gives a verdict, and how often it agrees with the human labels of PandaLM's test set.

llama-server --model SmolLM2-360M-Instruct-Q8_0.gguf --port 8080 --parallel 4 --ctx-size 8192
python scripts/benchmarks/judge_verdicts.py testset-v1.json http://127.0.0.1:8080/v1

The file is data/testset-v1.json of github.com/WeOpenML/PandaLM. Each prompt contributes its shortest pair of different
responses that two of the three annotators decided alike, and the shortest of these pairs are judged. A pair costs two
requests in either mode. The agreement counts a tie as half, and omits pairs without a verdict.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median_low

import numpy as np

from rlhf_cli.common.files import write_rows
from rlhf_cli.ops.ranking import pairwise_accuracy, win_rate

MAX_TOKENS = 200


def shortest_pairs(path: Path, count: int) -> list[dict[str, str]]:
    pairs = []
    for row in json.loads(path.read_bytes()):
        labels = [row[f"annotator{number}"] for number in (1, 2, 3)]
        winner = median_low(labels)  # 0 is a tie
        if winner and labels.count(winner) >= 2:
            prompt = f"{row['instruction']}\n\n{row['input']}".strip()
            chosen, rejected = (str(row[f"response{number}"]).strip() for number in (winner, 3 - winner))
            if chosen and rejected and chosen != rejected:
                pairs.append({"prompt": prompt, "chosen": chosen, "rejected": rejected})
    by_prompt: dict[str, dict[str, str]] = {}
    for pair in sorted(pairs, key=lambda pair: sum(map(len, pair.values()))):
        by_prompt.setdefault(pair["prompt"], pair)
    return list(by_prompt.values())[:count]


def measure(pairs: Path, run_dir: Path, source: dict[str, object]) -> str:
    options = ", ".join(f"{name}: {value!r}" for name, value in source.items())
    command = ["score", f"data.path={pairs}", f"run_dir={run_dir}", f"reward.sources=[{{{options}}}]"]
    subprocess.run([sys.executable, "-m", "rlhf_cli", *command, "reward.batch_size=64"], check=True)
    rows = [json.loads(line) for line in (run_dir / "scores.jsonl").read_text(encoding="utf-8").splitlines()]
    scores = np.array([[row["chosen_score"], row["rejected_score"]] for row in rows], np.float64)
    leads = scores[:, 0] - scores[:, 1]
    leads = leads[~np.isnan(leads)]
    num_verdicts = len((run_dir / "verdicts.jsonl").read_text(encoding="utf-8").splitlines())
    result = f"mode={source['mode']}: {num_verdicts} verdicts on {2 * len(rows)} questions"
    if not len(leads):
        return result
    agreement = "{rate:.0%} ({low:.0%} to {high:.0%})".format_map(win_rate(pairwise_accuracy(leads)))
    return f"{result}; agreement {agreement} on {len(leads)} pairs, of which {(leads == 0).sum()} tie"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("labels", type=Path)
    parser.add_argument("url")
    parser.add_argument("--model", default="judge", help="its name on the server")
    parser.add_argument("--pairs", type=int, default=50)
    parser.add_argument("--modes", nargs="+", default=["score", "rank"])
    parser.add_argument("--work", type=Path, help="keep the runs in this directory")
    options = parser.parse_args()
    source = {"type": "judge", "url": options.url, "model": options.model, "max_tokens": MAX_TOKENS, "parallel": 8}
    with tempfile.TemporaryDirectory() as temporary:
        work = options.work or Path(temporary)
        work.mkdir(parents=True, exist_ok=True)
        write_rows(work / "pairs.jsonl", shortest_pairs(options.labels, options.pairs))
        results = [measure(work / "pairs.jsonl", work / mode, source | {"mode": mode}) for mode in options.modes]
    print("\n".join(results))


if __name__ == "__main__":
    main()
