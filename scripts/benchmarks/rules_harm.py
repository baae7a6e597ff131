#!/usr/bin/env python3
"""Whether the KL penalty keeps a tiny policy from learning what a reward model rightly prefers.

    python scripts/benchmarks/rules_harm.py --out runs/harm

The policy starts uniform over 16 letters and its end token, and writes two tokens. A function stands in for the
reward model, with its normalization and the proportional controller. A coefficient is thus in standard deviations of
the first rewards. Each response has a score from N(0, 1), fixed by the seed.

- `rare`: one answer, with an initial probability of 0.35%, scores 6. The result is its fraction in the last 10 batches.
- `long`: responses have three tokens, and each right letter adds 3. The result is as in `rare`. Only here can the KL
  pass the 6 nats from which the proportional controller acts.
- `offsets`: each prompt adds a fixed offset from N(0, 5²). The result is the mean score of those batches without it.
"""

from __future__ import annotations

import argparse
import random
from pathlib import Path
from statistics import mean

import torch
from harness.compare import markdown
from harness.gold_tasks import read_rows, rlhf
from tokenizers import Regex, Tokenizer, decoders, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

from rlhf_cli.common.files import write_rows

LETTERS = "abcdefghijklmnop"
ANSWER = "fca"
NUM_TOKENS = {"rare": 2, "long": 3, "offsets": 2}
TASKS = list(NUM_TOKENS)
NUM_ITERATIONS = 40


def quality(response: str, task: str, seed: int) -> float:
    if task == "rare" and response == ANSWER[:2]:
        return 6.0
    bonus = 3 * sum(map(str.__eq__, response, ANSWER, strict=False)) if task == "long" else 0
    return bonus + random.Random(f"{seed} {response}").gauss(0, 1)


def reward(prompts: list[str], responses: list[str], task: str, seed: int) -> list[float]:
    scores = torch.tensor([quality(response, task, seed) for response in responses])
    if task == "offsets":
        scores += torch.tensor([random.Random(prompt).gauss(0, 5) for prompt in prompts])
    return scores.tolist()


def write_inputs(out: Path) -> None:
    core = Tokenizer(models.WordLevel({token: i for i, token in enumerate(["</s>", *LETTERS])}, "a"))
    core.pre_tokenizer = pre_tokenizers.Split(Regex("."), "isolated")
    core.decoder = decoders.Fuse()
    PreTrainedTokenizerFast(tokenizer_object=core, eos_token="</s>", pad_token="</s>").save_pretrained(out / "policy")
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    torch.manual_seed(0)
    model = LlamaForCausalLM(LlamaConfig(vocab_size=len(LETTERS) + 1, eos_token_id=0, bos_token_id=None, **sizes))
    model.lm_head.weight.data.zero_()
    model.save_pretrained(out / "policy")
    prompts = [f"{first}{second}h" for first in LETTERS[:8] for second in LETTERS[:8]]
    write_rows(out / "prompts.jsonl", [{"prompt": prompt} for prompt in prompts])


def result(options: argparse.Namespace, task: str, kl_coef: float, seed: int) -> float:
    out = options.out
    run_dir = out / "_".join([task, str(kl_coef), *options.set, f"seed{seed}"]).replace("=", "-")
    source = f"type: function, path: {Path(__file__).resolve()}, function: reward"
    arguments = [f"model.path={out}/policy", f"data.path={out}/prompts.jsonl", f"run_dir={run_dir}"]
    arguments += [f"reward.sources=[{{{source}, kwargs: {{task: {task}, seed: {seed}}}}}]"]
    arguments += ["reward.normalize=true", "reward.moments=initial"]
    arguments += [f"ppo.kl_coef={kl_coef}", "ppo.kl_controller=proportional"]
    arguments += [f"generation.max_new_tokens={NUM_TOKENS[task]}", "generation.batch_size=256"]
    arguments += [f"ppo.num_iterations={NUM_ITERATIONS}", "ppo.rollout_batch_size=256", "train.micro_batch_size=128"]
    arguments += ["optim.lr=2e-3", "logging.tensorboard=false", "resume=keep", f"train.seed={seed}"]
    rlhf("ppo", *arguments, *options.set)
    batches = sorted(run_dir.glob("rollouts/iteration_*.jsonl"))[-10:]
    responses = [row["response"] for path in batches for row in read_rows(path)]
    if task == "offsets":
        return mean(quality(response, task, seed) for response in responses)
    return responses.count(ANSWER[: NUM_TOKENS[task]]) / len(responses)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, required=True, help="directory for the runs")
    parser.add_argument("--kl-coefs", type=float, nargs="+", default=[0.05, 0.1, 0.2])
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=TASKS)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1])
    parser.add_argument("--set", nargs="+", default=[], metavar="KEY=VALUE", help="further options of every run")
    options = parser.parse_args()
    if not (options.out / "prompts.jsonl").exists():
        write_inputs(options.out)
    table = []
    for kl_coef in options.kl_coefs:
        row = {"KL coefficient": str(kl_coef)}
        for task in options.tasks:
            row[task] = ", ".join(f"{result(options, task, kl_coef, seed):.2f}" for seed in options.seeds)
        table.append(row)
    print(markdown(table))


if __name__ == "__main__":
    main()
