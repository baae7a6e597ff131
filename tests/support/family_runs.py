"""Run the stages on a model of families.py, and compute what they should give with transformers and PEFT."""

from __future__ import annotations

import io
import json
import re
from collections.abc import Callable
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
import transformers
from peft import PeftModel
from safetensors.torch import load_file
from torch import Tensor

from rlhf_cli.distributed.process import RankProcess, StopListener
from rlhf_cli.options.schema import MergeConfig, MergeLoraConfig
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.stages import merge_lora
from tests.support import ROOT
from tests.support.families import FAMILIES, write_family
from tests.support.rl_cases import function
from tests.support.stage_cases import run_stage, write_rows

DOCS = ROOT / "docs/reference/models.md"
ROWS = [  # prompt, chosen, rejected
    ("Speak.", "We are all resolved.", "No."),
    ("hear me, Citizen", "ay", "rather die"),
    ("Tell it", "12 crowns", "to famish, proceed"),
    ("Before we proceed any further?", "stop!", "All"),
]
# With the defaults, all parameters of a tiny model would be gathered at once and stay so.
LIMITS = ("stage3_param_persistence_threshold", "stage3_prefetch_bucket_size", "stage3_max_reuse_distance")
ZERO3 = ("deepspeed=zero3", *(f"deepspeed.json.zero_optimization.{limit}=0" for limit in LIMITS))


class FamilyRuns:
    """A model in folder/source, the rows of ROWS, and runs next to them. A run of the same name is made once."""

    def __init__(self, name: str, folder: Path, run_on_ranks: Callable[..., list[Any]], **changes: Any):
        self.folder = folder
        self.run_on_ranks = run_on_ranks
        self.source = write_family(folder / "source", name, **changes)
        self.published = getattr(transformers, FAMILIES[name].architecture)
        self.tokenizer = transformers.AutoTokenizer.from_pretrained(self.source)
        write_rows(folder / "sft.jsonl", [{"prompt": prompt, "response": chosen} for prompt, chosen, _ in ROWS])
        write_rows(folder / "pairs.jsonl", [dict(zip(("prompt", "chosen", "rejected"), r, strict=True)) for r in ROWS])
        write_rows(folder / "prompts.jsonl", [{"prompt": prompt} for prompt, _, _ in ROWS])
        others = [{"prompt": chosen, "chosen": prompt, "rejected": rejected} for prompt, chosen, rejected in ROWS]
        self.held_out = f"data.eval_path={write_rows(folder / 'held_out.jsonl', others)}"
        self.reward = function(folder / "reward.py", "float(sum(map(ord, response)) % 7)")

    def words(self, stage: str, *words: str) -> list[str]:
        """Two steps on all rows, which are also evaluated; or one iteration. Later words replace earlier ones.

        Only `run_stage` evaluates on the training rows. Add `self.held_out` for a dry run or a real worker.
        """
        usual = [f"model.path={self.source}", "logging.tensorboard=false", "logging.progress=none", "optim.lr=0.003"]
        usual += ["train.micro_batch_size=2"]
        if stage in ("sft", "rm", "dpo"):
            data = self.folder / ("sft.jsonl" if stage == "sft" else "pairs.jsonl")
            usual += [f"data.path={data}", f"data.eval_path={data}", f"data.cache_dir={self.folder / 'cache'}"]
            usual += ["data.max_length=64", "train.max_steps=2", f"train.global_batch_size={len(ROWS)}"]
            usual += {"sft": ["generation.num_prompts=0"], "rm": [], "dpo": ["generation.max_new_tokens=4"]}[stage]
        else:
            usual += [f"data.path={self.folder / 'prompts.jsonl'}", "data.max_prompt_length=40"]
            usual += ["generation.max_new_tokens=8", f"reward.sources=[{self.reward}]"]
        if stage in ("ppo", "grpo"):
            usual += ["ppo.num_iterations=1", "ppo.rollout_batch_size=8", "ppo.samples_per_prompt=4"]
            usual += ["ppo.num_mini_batches=1", "ppo.ppo_epochs=1"]
        return list({word.partition("=")[0]: word for word in (*usual, *words)}.values())

    def run(self, name: str, stage: str, *words: str, ranks: int = 1) -> Path:
        run_dir = self.folder / name
        if not run_dir.exists():
            self.start(name, stage, *words, ranks=ranks)
        return run_dir

    def start(self, name: str, stage: str, *words: str, ranks: int = 1, **how: Any) -> Any:
        """Start or resume a run. With refused=True, returns its error."""
        arguments = {"stage": stage, "run_dir": str(self.folder / name), "words": self.words(stage, *words)}
        return self.run_on_ranks(ranks, "tests.support.family_runs:run_words", **arguments, **how)[0]

    def adapter_run(self) -> Path:
        return self.run("lora", "sft", "lora=r16", "optim.lr=0.02")

    def merge(self, adapter: Path) -> Path:
        run_dir = self.folder / f"{adapter.name}_merged"
        run_dir.mkdir()
        config = MergeLoraConfig(merge=MergeConfig(adapter=str(adapter)))
        merge_lora.run(config, run_dir, RankProcess(0, 1, io.StringIO(), StopListener(run_dir, 0)))
        return run_dir / "model"

    def load(self, folder: Path | None = None) -> Any:
        """A policy under the published class, by default the source."""
        model, report = self.published.from_pretrained(folder or self.source, output_loading_info=True)
        assert not report["missing_keys"]
        return model

    def with_adapter(self, folder: Path) -> Any:
        return PeftModel.from_pretrained(self.load(), folder)

    def ids(self, prompt: str, response: str | None = None) -> Tensor:
        end = self.tokenizer.eos_token
        text = f"u:{prompt}{end}a:" + ("" if response is None else response + end)
        return self.tokenizer(text, add_special_tokens=False, return_tensors="pt").input_ids

    def logprobs(self, model: Any, prompt: str, response: str) -> Tensor:
        """Of the response's tokens, from the model's own forward on this sequence alone."""
        ids = self.ids(prompt, response)
        start = self.ids(prompt).shape[1]
        logits = model(input_ids=ids, use_cache=False).logits[0, start - 1 : -1]
        return logits.log_softmax(-1).gather(1, ids[0, start:, None])[:, 0]

    def loss(self, model: Any) -> Tensor:
        return -torch.cat([self.logprobs(model, prompt, chosen) for prompt, chosen, _ in ROWS]).mean()

    @cached_property
    def first_step(self) -> dict[str, float]:
        model = self.load()
        loss = self.loss(model)
        return {"loss": loss.item(), "grad_norm": gradient_norm(loss, model)}


def run_words(ranks: Any, stage: str, run_dir: str, words: list[str], **how: Any) -> Any:
    """On a rank. What the user reads is added to RUN_DIR.log."""
    terminal = io.StringIO()
    result = run_stage(stage, ranks, run_dir, words, terminal=terminal, **how)
    if ranks.is_main:
        Path(f"{run_dir}.log").write_text(terminal.getvalue())
    return result


def gradient_norm(loss: Tensor, model: Any) -> float:
    gradients = torch.autograd.grad(loss, [p for p in model.parameters() if p.requires_grad], allow_unused=True)
    return torch.stack([gradient.norm() for gradient in gradients if gradient is not None]).norm().item()


def logged(run_dir: Path, name: str) -> list[float]:
    return [line[name] for line in read_metrics(run_dir) if name in line]


def tensors(folder: Path) -> dict[str, Tensor]:
    return {name: tensor for file in folder.glob("*.safetensors") for name, tensor in load_file(file).items()}


def saved_config(folder: Path) -> dict[str, Any]:
    return json.loads((folder / "config.json").read_text())


def documented_reward_model(folder: Path) -> Any:
    """A saved reward model, loaded without this package as the docs say."""
    if type(transformers.AutoConfig.from_pretrained(folder)) in transformers.MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING:
        return transformers.AutoModelForSequenceClassification.from_pretrained(folder)
    page = (ROOT / "docs/reference/reward-models.md").read_text()
    code = next(block for block in re.findall(r"```python\n(.*?)```", page, re.S) if "Generic" in block)
    names: dict[str, Any] = {"__name__": __name__}
    exec(code.replace('"runs/rm/model"', repr(str(folder))), names)
    return names["model"]
