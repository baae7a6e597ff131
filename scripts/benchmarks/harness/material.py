"""The random Llama and the ragged texts that all compared programs work on; the same bytes for a seed.

`compare.run_script` starts it in the output directory, with a job such as {"stage": "sft", "rows": 256, ...}.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import (
    AutoModelForCausalLM,
    AutoModelForSequenceClassification,
    AutoTokenizer,
    LlamaConfig,
    LlamaForCausalLM,
    PreTrainedTokenizerFast,
)

from harness.compare import gated_width
from harness.probe import job_from_argv
from rlhf_cli.data.batches import epoch_order

LENGTH_SIGMA = 0.8  # of the log-normal lengths: the middle 80 % span a factor of eight, as in instruction data
LONGEST_PROMPT = 0.75  # of max_length: the answers need room
PROBES, HALVINGS = 64, 30  # random texts that ends are measured on; steps of the search for their logit
Row = dict[str, str]


def main(job: dict[str, Any]) -> None:
    """Write model/ with its tokenizer, and the rows; for PPO also pairs.jsonl, on which a reward model can be made.

    For merge instead: base/ in several files, and adapter/ of all its linear layers.
    """
    if job["stage"] == "merge":
        write_adapter(job)
    elif "pretrained" in job:
        write_pretrained(job)
    else:
        write_random_policy(job)


def write_random_policy(job: dict[str, Any]) -> None:
    rows = prompts(job, np.random.default_rng(job["seed"]))
    write_both_orders(rows, job["seed"])
    write_reward_pairs(rows)
    tokenizer = word_tokenizer(job["vocab"])
    tokenizer.save_pretrained("model")
    torch.manual_seed(job["seed"])
    model = LlamaForCausalLM(llama_config(job["hidden"], job["layers"], job["heads"], job["vocab"], num_labels=1))
    if job["mean_share"] is not None:
        make_ends_likely(model, job, tokenizer.eos_token_id)
    model.save_pretrained("model")


def write_both_orders(rows: list[Row], seed: int) -> None:
    """Write rows.jsonl for `rlhf`, and in_order.jsonl as it visits them, so that a peer's steps have the same rows."""
    write_rows("rows", rows)
    write_rows("in_order", [rows[i] for i in epoch_order(np.arange(len(rows)), seed, 0)])


def write_reward_pairs(rows: list[Row]) -> None:
    texts = [row["text"] for row in rows]
    write_rows("pairs", [dict(zip(("prompt", "chosen", "rejected"), texts[i:], strict=False)) for i in range(16)])


def write_pretrained(job: dict[str, Any]) -> None:
    """A real model, the first HH-RLHF pairs or for PPO prompts that fit into max_length, and their tokens.json."""
    tokenizer = AutoTokenizer.from_pretrained(job["pretrained"])
    if tokenizer.pad_token in (None, tokenizer.eos_token):  # or `rlhf` would add a token, and the models would differ
        tokenizer.pad_token = next(token for token in tokenizer.all_special_tokens if token != tokenizer.eos_token)
    tokenizer.save_pretrained("model")
    rows: list[Row] = []
    num_tokens = 0
    for line in Path(job["dataset"]).read_text(encoding="utf-8").splitlines():
        pair = json.loads(line)
        history, speaker, chosen = pair["chosen"].rpartition("\n\nAssistant:")
        other_history, _, rejected = pair["rejected"].rpartition(speaker)
        # `rlhf` would parse HH's own speaker names into messages, and the programs would see different tokens.
        prompt = (history + speaker).replace("\n\nHuman:", "\nQ:").replace(speaker, "\nA:").lstrip()
        row = {"prompt": prompt, "chosen": chosen, "rejected": rejected}
        if job["stage"] == "sft":
            row = {"text": pair["chosen"]}
        if job["stage"] == "ppo":
            row = {"text": prompt}
            if row in rows:
                continue
        lengths = [len(tokenizer(text).input_ids) + 1 for text in sequences(row)]
        if history == other_history and chosen.strip() and rejected.strip() and max(lengths) <= job["max_length"]:
            rows.append(row)
            num_tokens += sum(lengths)
        if len(rows) == job["rows"]:
            break
    write_both_orders(rows, job["seed"])
    Path("tokens.json").write_text(str(num_tokens))
    if job["stage"] == "ppo":
        if len(rows) < job["rows"]:
            raise SystemExit(f"{job['dataset']} has {len(rows)} short enough prompts, but {job['rows']} are needed")
        write_reward_pairs(rows)
    torch.manual_seed(job["seed"])
    kind = AutoModelForSequenceClassification if job["stage"] == "rm" else AutoModelForCausalLM
    model = kind.from_pretrained(job["pretrained"], num_labels=1, pad_token_id=tokenizer.pad_token_id, dtype="float32")
    if job["stage"] == "rm":
        model.config.score_token = "rlhf"  # the other programs train at an appended EOS
    model.save_pretrained("model")


def word_tokenizer(vocab: int) -> PreTrainedTokenizerFast:
    """A word for each token: w2, w3, ..."""
    words = {"<pad>": 0, "<eos>": 1} | {f"w{i}": i for i in range(2, vocab)}
    plain = Tokenizer(models.WordLevel(words, unk_token="<eos>"))
    plain.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    return PreTrainedTokenizerFast(tokenizer_object=plain, pad_token="<pad>", eos_token="<eos>")


def llama_config(hidden: int, layers: int, heads: int, vocab: int, **more: Any) -> LlamaConfig:
    return LlamaConfig(
        hidden_size=hidden, num_hidden_layers=layers, num_attention_heads=heads, vocab_size=vocab,
        intermediate_size=gated_width(hidden), pad_token_id=0, eos_token_id=1, bos_token_id=None, **more,
    )  # fmt: skip


def write_adapter(job: dict[str, Any]) -> None:
    from peft import LoraConfig, get_peft_model

    torch.manual_seed(job["seed"])
    torch.set_default_dtype(torch.bfloat16 if job["dtype"] == "bf16" else torch.float32)
    model = LlamaForCausalLM(llama_config(job["hidden"], job["layers"], job["heads"], job["vocab"]))
    model.save_pretrained("base", max_shard_size=job["shard"])
    lora = LoraConfig(r=job["rank"], lora_alpha=2 * job["rank"], target_modules="all-linear", init_lora_weights=False)
    wrapped = get_peft_model(model, lora)
    wrapped.peft_config["default"].init_lora_weights = True
    wrapped.peft_config["default"].base_model_name_or_path = str(Path("base").resolve())
    wrapped.save_pretrained("adapter", save_embedding_layers=False)
    for folder in ("base", "adapter"):
        word_tokenizer(job["vocab"]).save_pretrained(folder)


# --- rows


def documents(job: dict[str, Any], draw: np.random.Generator) -> list[Row]:
    """Texts whose tokens (with EOS) follow a log-normal law cut to [min_length, max_length]."""
    lengths = draw.lognormal(np.log(job["median_length"]), LENGTH_SIGMA, job["rows"])
    return [{"text": words(draw, job, n - 1)} for n in lengths.clip(job["min_length"], job["max_length"])]


def pairs(job: dict[str, Any], draw: np.random.Generator) -> list[Row]:
    """Prompts with two answers each, all lengths log-normal with the means mean_prompt and mean_answer (the answers
    with EOS) before they are cut so that prompt and answer have min_length to max_length tokens together."""
    rows = []
    for length in log_normal(draw, job["mean_prompt"], job["rows"]).clip(1, LONGEST_PROMPT * job["max_length"]):
        prompt = int(length)
        least = max(2, job["min_length"] - prompt)
        chosen, rejected = log_normal(draw, job["mean_answer"], 2).clip(least, job["max_length"] - prompt)
        texts = (words(draw, job, n) for n in (prompt, chosen - 1, rejected - 1))
        rows.append(dict(zip(("prompt", "chosen", "rejected"), texts, strict=True)))
    return rows


def prompts(job: dict[str, Any], draw: np.random.Generator) -> list[Row]:
    """Texts of exactly job["prompt"] tokens, or of log-normal lengths up to that, with job["mean_share"] of it as the
    mean before they are cut."""
    lengths = np.full(job["rows"], job["prompt"])
    if job["mean_share"] is not None:
        lengths = log_normal(draw, job["mean_share"] * job["prompt"], job["rows"]).clip(1, job["prompt"])
    return [{"text": words(draw, job, n)} for n in lengths]


def log_normal(draw: np.random.Generator, mean: float, count: int) -> np.ndarray:
    """Draws of this mean, which is exp(median's logarithm + sigma² / 2)."""
    return draw.lognormal(np.log(mean) - LENGTH_SIGMA**2 / 2, LENGTH_SIGMA, count)


def words(draw: np.random.Generator, job: dict[str, Any], count: float) -> str:
    """As many tokens, each with a blank before it; as frequent as words are (Zipf 1949), so that there is something to
    learn and first losses tell whether two programs learn it alike."""
    weights = 1 / np.arange(1, job["vocab"] - 1)
    return "".join(f" w{i}" for i in 2 + draw.choice(len(weights), int(count), p=weights / weights.sum()))


def sequences(row: Row) -> list[str]:
    """The texts that a row puts through the model: a document, or a prompt with each of its answers."""
    return [row["text"]] if "text" in row else [row["prompt"] + row["chosen"], row["prompt"] + row["rejected"]]


def write_rows(name: str, rows: list[Row]) -> None:
    Path(f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")


@torch.no_grad()
def make_ends_likely(model: Any, job: dict[str, Any], eos: int) -> None:
    """Change a policy so that a text ends after about job["mean_share"] of its longest length.

    One feature gets the same value in all embeddings, so that states in front of the head have much in common; EOS's
    row is their mean. Then an end has nearly the same probability everywhere, and lengths are geometric. (A random row
    would read what hardly changes along a text: some would end at once, most never.)
    """
    embeddings = model.get_input_embeddings().weight
    embeddings[:, 0] = embeddings.std() * job["hidden"] ** 0.5  # as long as all other features together
    hidden = model.model(torch.randint(job["vocab"], (PROBES, job["response"]))).last_hidden_state
    logits = model.lm_head(hidden)
    logits[..., eos] = -torch.inf
    others = logits.logsumexp(-1)
    row = hidden.mean((0, 1))
    row /= row.norm() ** 2  # its product with a state is 1 on average
    wanted = 1 / (job["mean_share"] * job["response"])
    low, high = 0.0, 100.0
    for _ in range(HALVINGS):
        logit = (low + high) / 2
        share = torch.sigmoid(hidden @ row * logit - others).mean().item()
        low, high = (logit, high) if share < wanted else (low, logit)
    model.lm_head.weight[eos] = row * high


if __name__ == "__main__":
    main(job_from_argv())
