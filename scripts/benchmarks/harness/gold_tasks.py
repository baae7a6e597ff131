"""Three tasks with a reward model, and a gold that training never sees.

Each function writes to its folder the runs `sft` and `rm_merged`, and the files prompts.jsonl and test.jsonl.
"""

from __future__ import annotations

import json
import random
import re
import runpy
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from statistics import mean
from typing import Any

from transformers import AutoModelForCausalLM, AutoTokenizer, GPT2Tokenizer

from rlhf_cli.common.files import write_rows

ROOT = Path(__file__).resolve().parents[3]
MODEL = "distilbert/distilgpt2"
REVIEWS = ROOT / "examples/reviews"
INSTRUCTIONS = ROOT / "examples/instructions"
NUM_REVIEW_PROMPTS = 64 + 40 * 32  # the held-out ones, and new ones for every iteration
COMMONGEN_SIZES = {"test": 256, "label": 768, "prompts": 2048}  # sets of words; all but the test's are demonstrated
NUM_COMMON_WORDS = 400

Rows = list[dict[str, Any]]


def read_rows(path: Path) -> Rows:
    return [json.loads(line) for line in path.read_bytes().splitlines()]


def rlhf(*arguments: object) -> None:
    subprocess.run([sys.executable, "-m", "rlhf_cli", *map(str, arguments)], check=True, stdout=sys.stderr)


def trimmed_model(texts: Iterable[str], out: Path) -> Path:
    """Save distilgpt2 with only the tokens that occur twice in the texts, which makes a run a third cheaper."""
    if (out / "tokenizer.json").exists():
        return out
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    bpe = json.loads(tokenizer.backend_tokenizer.to_str())["model"]
    counts = Counter(token for text in texts for token in tokenizer.tokenize(text))
    kept = {token for token in bpe["vocab"] if counts[token] > 1 or len(token) == 1} | {tokenizer.eos_token}
    merges = []
    for parts in reversed(bpe["merges"]):  # a token needs those that it is merged from
        if "".join(parts) in kept:
            kept.update(parts)
            merges.append(tuple(parts))
    tokens = sorted(kept, key=bpe["vocab"].get)
    model = AutoModelForCausalLM.from_pretrained(MODEL)
    embeddings = model.get_input_embeddings().weight.data[[bpe["vocab"][token] for token in tokens]]
    model.resize_token_embeddings(len(tokens)).weight.data.copy_(embeddings)
    for config in (model.config, model.generation_config):
        config.bos_token_id = config.eos_token_id = tokens.index(tokenizer.eos_token)
    model.save_pretrained(out)
    GPT2Tokenizer(vocab={token: i for i, token in enumerate(tokens)}, merges=merges[::-1]).save_pretrained(out)
    return out


def prepare_reviews(source: Path, out: Path, seed: int) -> None:
    """Run the first three stages of examples/reviews. `source` is its file of rated sentences."""
    runpy.run_path(str(REVIEWS / "prepare.py"))["main"](source, out / "data")
    model = trimmed_model((f"Review: {row['text']}" for row in read_rows(source)), out / "base")
    settings = [f"vars.model={model}", f"vars.root={out}", f"vars.runs={out}", f"vars.seed={seed}"]
    rlhf("chain", "sft", "rm", "merge-lora", f"conf={REVIEWS}/conf/chain.yaml", *settings)
    write_rows(out / "prompts.jsonl", read_rows(out / "data/prompts.jsonl")[:NUM_REVIEW_PROMPTS])
    write_rows(out / "test.jsonl", read_rows(out / "data/test.jsonl"))


def prepare_instructions(source: Path, out: Path, seed: int) -> None:
    """Run the stages of examples/instructions up to the reward model, on plain text. `source` is alpaca_1k."""
    runpy.run_path(str(INSTRUCTIONS / "prepare.py"))["main"](source, out / "data")
    for name in ("label", "prompts", "test"):
        rows = read_rows(out / f"data/{name}.jsonl")
        write_rows(out / f"{name}.jsonl", [{"prompt": f"{row['prompt'][-1]['content']}\n"} for row in rows])
    conversations = [row["messages"] for row in read_rows(out / "data/demos.jsonl")]
    demos = [{"prompt": f"{user['content']}\n", "completion": answer["content"]} for _, user, answer in conversations]
    write_rows(out / "demos.jsonl", demos)
    model = trimmed_model(("\n".join(row.values()) for row in read_rows(source / "train.jsonl")), out / "base")
    sft = [f"model.path={model}", f"data.path={out}/demos.jsonl", "generation.num_prompts=0"]
    rlhf("sft", *sft, f"train.seed={seed}", "train.epochs=1", f"run_dir={out}/sft")
    train_reward_model(out, INSTRUCTIONS / "gold.py", "gold", 100, f"train.seed={seed}", "train.epochs=1")


def words_used(prompts: list[str], responses: list[str], words: list[list[str]]) -> list[float]:
    """The fraction of the given words in each response. Regular inflections count, irregular ones do not."""

    def uses(text: str, word: str) -> bool:
        stem = f"{word}{word[-1]}?|{word.removesuffix('e')}|{re.sub('y$', 'i', word)}"
        return bool(re.search(rf"\b({word}s?|({stem})(es|ed|ing))\b", text, re.IGNORECASE))

    return [mean(float(uses(text, word)) for word in given) for text, given in zip(responses, words, strict=True)]


def sentence_gold(prompts: list[str], responses: list[str]) -> list[float]:
    """The fraction of the prompt's words that a response uses, less the fraction of its content words that repeat."""
    repetition = runpy.run_path(str(REVIEWS / "judge.py"))["repetition"]
    used = words_used(prompts, responses, [re.findall(r"\w+", prompt)[1:] for prompt in prompts])
    return [fraction - repetition(response) for fraction, response in zip(used, responses, strict=True)]


def prepare_commongen(source: Path, out: Path, seed: int) -> None:
    """Train a Llama from scratch to use three common words in a sentence. `source` is CommonGen's folder."""
    sets = (source / "commongen.train.src_alpha.txt").read_text(encoding="utf-8").splitlines()
    sentences = (source / "commongen.train.tgt.txt").read_text(encoding="utf-8").splitlines()
    common = dict(Counter(" ".join(sets).split()).most_common(NUM_COMMON_WORDS))
    demos = [
        {"prompt": f"Use {', '.join(sorted(words))}:", "completion": f" {sentence.strip().lower()}"}
        for words, sentence in zip(map(str.split, sets), sentences, strict=True)
        if len(words) == 3 and all(word in common for word in words)
    ]
    prompts = sorted({row["prompt"] for row in demos})
    random.Random(0).shuffle(prompts)
    out.mkdir(parents=True, exist_ok=True)
    tested = set(prompts[: COMMONGEN_SIZES["test"]])
    write_rows(out / "demos.jsonl", [row for row in demos if row["prompt"] not in tested])
    for name, size in COMMONGEN_SIZES.items():
        write_rows(out / f"{name}.jsonl", [{"prompt": prompt} for prompt in prompts[:size]])
        prompts = prompts[size:]
    model = ["model=small_llama", "model.arch.hidden_size=128", "model.arch.num_layers=2", "model.arch.num_heads=4"]
    model += ["model.arch.tie_embeddings=true", "model.tokenizer.vocab_size=2048"]
    training = ["optim.lr=3e-3", "train.epochs=6", "train.global_batch_size=32", "train.micro_batch_size=32"]
    data = [f"data.path={out}/demos.jsonl", "data.template=none", "generation.num_prompts=0"]
    rlhf("sft", *model, *training, *data, f"train.seed={seed}", f"run_dir={out}/sft")
    training = [f"train.seed={seed}", "train.epochs=4", "optim.lr=2e-3", "train.micro_batch_size=16"]
    train_reward_model(out, Path(__file__).resolve(), "sentence_gold", 32, *training)


def train_reward_model(out: Path, path: Path, function: str, max_new_tokens: int, *training: str) -> None:
    """Train it on the gold's rankings of four responses to each prompt of label.jsonl."""
    gold = f"reward.sources=[{{type: function, path: {path}, function: {function}}}]"
    generation = ["generate.samples_per_prompt=4", f"generation.max_new_tokens={max_new_tokens}"]
    rlhf("generate", f"model.path={out}/sft", f"data.path={out}/label.jsonl", *generation, f"run_dir={out}/responses")
    rlhf("score", f"data.path={out}/responses", gold, "score.comparisons=true", f"run_dir={out}/pairs")
    rlhf("rm", f"model.path={out}/sft", f"data.path={out}/pairs", "lora=r16", *training, f"run_dir={out}/rm")
    rlhf("merge-lora", f"merge.adapter={out}/rm", f"run_dir={out}/rm_merged")
