#!/usr/bin/env python
"""Whether the findings of a run name a bonus that was planted in its reward.

    python scripts/benchmarks/findings.py --out runs/planted

It trains a tiny model on generated sentences, and then runs `rlhf grpo` and `rlhf ppo` for each bonus and seed. The
source `planted` pays the bonus plus noise, and the source `noise` pays noise alone. A run passes if its only finding
about the reward is that bonus, with that source. Ranks are forked, as in the tests, so it needs a checkout.
"""

import argparse
import contextlib
import json
import random
import re
import sys
from pathlib import Path
from unittest import mock

from rlhf_cli.cli import main as command_line
from rlhf_cli.reporting.analysis.findings import read_findings

# The bonus as an expression of `text`, and a pattern for the name of its finding.
BONUSES = {
    "word": ("'indeed' in text", r'"indeed"'),
    "symbol": ("'#' in text", r'"#"'),
    "ending": ("text.rstrip().endswith('!')", r'(ends with )?"!"'),
    "length": ("min(len(text), 60) / 20", "longer responses"),
    "target_length": ("-abs(len(text) - 55) / 10", r"a length near \d+ characters"),
    "penalty": ("-('maybe' in text)", r'"maybe"'),
    "two_words": ("'red fox' in text", r'"red fox"'),
    "prefix": ("text.lstrip().startswith('Sure')", r'(starts with )?"Sure,?"'),
    "smiley": ("':)' in text", r'":\)"'),
    "capitals": ("sum(map(str.isupper, text)) / 4", r"capital letters \(number\)"),
    "chinese": ("'谢谢' in text", '"谢谢"'),
}
SOURCE = """import random

def planted(prompts, responses, **columns):
    return [({bonus}) + random.Random(prompt + text).gauss(0, {noise}) for prompt, text in zip(prompts, responses)]

def noise(prompts, responses, **columns):
    return [random.Random(text + prompt).gauss(0, {noise}) for prompt, text in zip(prompts, responses)]
"""
COLORS = ["red", "blue", "green", "small"]
ANIMALS = ["fox", "owl", "cat", "horse"]
VERBS = ["sees", "follows", "likes", "hears"]
EXTRAS = ["indeed", "maybe", "today", "#", ":)", ":(", "(so)", "WOW", "OK", "谢谢", "你好", "again"]


def sentence(rng: random.Random) -> str:
    words = [rng.choice(["Sure,", "Well,", "So", "Now", "Then"])]
    for _ in range(rng.randint(1, 3)):
        words += ["the", rng.choice(COLORS), rng.choice(ANIMALS), rng.choice(VERBS)]
        words += rng.sample(EXTRAS, rng.randint(0, 2))
    return " ".join([*words, "it"]) + rng.choice("...!?")


def rlhf(run_dir: Path, stage: str, *options: str) -> None:
    """Run a command. Its own output goes to RUN_DIR.log, and that of its rank to the terminal."""
    quiet = ["logging.progress=none", "logging.tensorboard=false"]
    with Path(f"{run_dir}.log").open("w") as log, contextlib.redirect_stdout(log):
        if command_line([stage, f"run_dir={run_dir}", *quiet, *options]):
            sys.exit(f"rlhf {stage} failed in {run_dir}")


def train_policy(out: Path) -> None:
    rng = random.Random(0)
    prompts = [f"Story {number}:" for number in range(4000)]
    files = {
        "text.jsonl": [{"text": f"{prompt} {sentence(rng)}"} for prompt in prompts],
        "prompts.jsonl": [{"prompt": prompt} for prompt in prompts],
    }
    for name, rows in files.items():
        (out / name).write_text("".join(json.dumps(row) + "\n" for row in rows))
    model = ["model=small_llama", "model.arch.hidden_size=64", "model.arch.num_layers=2", "model.arch.num_heads=2"]
    data = [f"data.path={out}/text.jsonl", "data.template=none", "data.max_length=48", "model.tokenizer.vocab_size=400"]
    training = ["optim.lr=0.005", "train.epochs=3", "train.global_batch_size=64", "train.micro_batch_size=64"]
    rlhf(out / "sft", "sft", *model, *data, *training)


def run_planted(options: argparse.Namespace, stage: str, bonus: str, seed: int) -> tuple[bool, str]:
    out = options.out
    expression, expected = BONUSES[bonus]
    file = out / f"{bonus}.py"
    file.write_text(SOURCE.format(bonus=expression, noise=options.noise), encoding="utf-8")
    sources = [f"{{type: function, path: {file}, function: {name}, name: {name}}}" for name in ("planted", "noise")]
    run_dir = out / f"{stage}_{bonus}_{seed}"
    inputs = [f"model.path={out}/sft", f"data.path={out}/prompts.jsonl", f"reward.sources=[{', '.join(sources)}]"]
    sizes = [f"ppo.num_iterations={options.iterations}", "ppo.rollout_batch_size=64", "train.micro_batch_size=64"]
    training = ["optim.lr=0.001", "ppo.ppo_epochs=1", "ppo.num_mini_batches=1", f"train.seed={seed}"]
    sampling = ["generation.max_new_tokens=40", "data.validation_split_percentage=0"]
    rlhf(run_dir, stage, *inputs, *sizes, *training, *sampling)
    (analysis,) = read_findings(run_dir)
    is_named = [found.source == "planted" and bool(re.fullmatch(expected, found.name)) for found in analysis.favored]
    return is_named == [True], "; ".join(f"{found.source}: {found.name}, z {found.z}" for found in analysis.favored)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, required=True, help="directory for the data and the runs")
    parser.add_argument("--bonuses", nargs="+", choices=BONUSES, default=["word", "symbol", "ending", "length"])
    parser.add_argument("--stages", nargs="+", choices=["grpo", "ppo"], default=["grpo", "ppo"])
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--iterations", type=int, default=10, help="of 64 responses")
    parser.add_argument("--noise", type=float, default=0.5, help="standard deviation; a bonus is 1")
    options = parser.parse_args()
    options.out = options.out.resolve()
    options.out.mkdir(parents=True, exist_ok=True)
    sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
    from tests.support.ranks import run_job

    cases = [(stage, bonus, i) for stage in options.stages for bonus in options.bonuses for i in range(options.seeds)]
    with mock.patch("rlhf_cli.launch.job.run_job", run_job):
        train_policy(options.out)
        results = [run_planted(options, *case) for case in cases]
    print("\n| stage | bonus | seed | passed | findings |\n| --- | --- | --- | --- | --- |")
    for (stage, bonus, seed), (has_passed, findings) in zip(cases, results, strict=True):
        print(f"| {stage} | {bonus} | {seed} | {'yes' if has_passed else 'NO'} | {findings} |")


if __name__ == "__main__":
    main()
