"""Random runs for tests/end_to_end/test_any_ranks.py, with sizes that the ranks do not divide."""

from __future__ import annotations

import random
from pathlib import Path

from tests.support.families import family_model, long_rope
from tests.support.ppo_models import write_adapter_run, write_policy_run, write_reward_run
from tests.support.stage_cases import write_rows
from tests.support.tiny_models import tiny_config, tiny_model

# Draws take these, NUM_RANKS and POLICIES in turn. The stages with the most models come twice.
STAGES = ("grpo", "raft", "ppo", "dpo", "score", "distill", "rm", "evaluate", "kto", "sft", "grpo", "raft", "ppo")
NUM_RANKS = (2, 3, 2, 3, 8)
VARIANTS = {"sinks": ("gpt_oss", {}), "hybrid": ("lfm2", {}), "long_rope": ("llama", long_rope(10))}
POLICIES = (*VARIANTS, "policy")
# ZeRO-3 then shards the matrices and keeps the norms whole, as in real models.
SHARDED = "deepspeed.json.zero_optimization.stage3_param_persistence_threshold=40"
ZERO = [("deepspeed=zero0",), ("deepspeed=zero1",), ("deepspeed=zero2",), ("deepspeed=zero2_offload",)]
ZERO += [("deepspeed=zero3",), *[("deepspeed=zero3", SHARDED)] * 2, ("deepspeed=zero3_offload", SHARDED)]
FUNCTIONS = """
def checksum(text):
    return sum(str(text).encode()) % 101 / 100


def in_group(prompts, responses):
    pairs = list(zip(prompts, responses))
    return [checksum([other for same, other in pairs if same == prompt]) * checksum(own) for prompt, own in pairs]


def in_call(completions, log_metric, **kwargs):
    log_metric("size", len(completions))
    return [checksum(completions[: index + 1]) if index % 5 != 4 else None for index in range(len(completions))]


def alone(solution_str, **kwargs):
    return {"score": checksum(solution_str), "characters": len(solution_str)}
"""


def write_models(root: Path) -> None:
    write_adapter_run(root / "policy_adapter", write_policy_run(root / "policy"))
    for name, (family, changes) in VARIANTS.items():
        model = family_model(family, vocab_size=tiny_config().vocab_size, **changes)
        model.config.architectures = [type(model).__name__]
        write_adapter_run(root / f"{name}_adapter", write_policy_run(root / name, model))
    write_policy_run(root / "other", tiny_model(layers=1, seed=1))
    write_reward_run(root / "llama")
    write_reward_run(root / "gpt2", "gpt2")
    (root / "functions.py").write_text(FUNCTIONS)


def score_request(request: dict) -> dict:
    """A scoring server whose rewards depend on the other responses of a request and their order."""
    responses = request["responses"]
    return {"rewards": [sum(str(responses[: i + 1]).encode()) % 101 / 100 for i in range(len(responses))]}


class Draw:
    """One run, whose data is written to `folder`.

    Attributes:
        options: Those that define the result.
        layout: Those that must not change it. Only the run on `num_ranks` ranks gets them.
    """

    def __init__(
        self,
        stage: str,
        num_ranks: int,
        seed: str,
        root: Path,
        folder: Path,
        urls: dict[str, str],
        policy: str = "policy",
    ):
        self.policy = policy
        self.stage = stage
        self.root = root
        self.folder = folder
        self.urls = urls
        self.random = random.Random(seed)
        self.num_ranks = num_ranks
        self.micro_batches = self.pick("tokens", "tokens", "unset", "rows")
        self.options = ["logging.progress=none"]
        self.layout = [f"launch.num_processes={self.num_ranks}"]
        if stage in ("score", "evaluate"):
            self._inference()
            return
        self._training()
        if stage in ("sft", "rm", "dpo", "kto"):
            self._supervised()
        else:
            self._rl()
        self.layout += self.maybe("fast_paths=false")

    def pick(self, *choices):
        return self.random.choice(choices)

    def maybe(self, *options: str) -> tuple[str, ...]:
        return self.pick((), (), options)

    def uneven(self) -> int:
        return self.pick(1, self.num_ranks - 1, self.num_ranks + 1, 2 * self.num_ranks + 1)

    def batch(self) -> int:
        """With train.micro_batch_size, a batch that the ranks do not divide is rejected."""
        return self.num_ranks if self.micro_batches == "rows" else max(2, self.uneven())

    def _text(self) -> str:
        return "".join(self.random.choices("adehilnorst", k=self.random.randint(4, 12)))

    def _data(self, name: str, count: int) -> Path:
        rows = []
        for number in range(count):
            row = {"prompt": self._text()}
            if self.stage in ("sft", "rm", "dpo", "kto"):
                row["ratio"] = 0.5 + number % 3
            else:
                row["task"] = number % 3
            if self.stage in ("rm", "dpo"):
                rows.append(row | {"chosen": self._text(), "rejected": self._text()})
            elif self.stage == "kto":
                rows.append(row | {"completion": self._text(), "label": number % 2 == 0})
            elif self.stage == "sft" and self.num_ranks != 2:
                ids = [3 + ord(letter) % 16 for letter in row.pop("prompt")]
                rows.append(row | {"input_ids": ids, "labels": [-100, -100, *ids[2:]]})
            else:
                group_size = self.pick(1, 3, 5) if self.stage == "score" else 1
                rows += [row | {"response": self._text()} for _ in range(group_size)]
        return write_rows(self.folder / f"{name}.jsonl", rows)

    def _rewards(self, has_held_out: bool = False) -> None:
        models = [f"name: {name}, path: {self.root / name}" for name in ("llama", "gpt2")]
        models.append(f"name: adapter, path: {self.root / self.policy}_adapter")
        functions = [
            f"type: function, name: {name}, function: {name}, path: {self.root}/functions.py"
            for name in ("in_group", "in_call", "alone")
        ]
        servers = [f"type: http, url: '{self.urls['http']}'", f"type: judge, model: m, url: '{self.urls['judge']}'"]
        sources = self.random.sample(models, self.pick(0, 1, 1, 2, 3))
        sources += self.random.sample(functions + servers, self.random.randint(not sources, 3))
        self.random.shuffle(sources)
        if has_held_out and len(sources) > 2 and self.pick(False, True):
            sources[-1] += ", weight: 0, held_out_only: true"
        if len(sources) > 1:  # the second one still scores the other rows
            sources[0] += ", where: {task: 0}"
        listed = ", ".join(f"{{{source}}}" for source in sources)
        self.options += [f"reward.sources=[{listed}]", f"reward.batch_size={self.pick(1, 2, 4)}"]

    def _inference(self) -> None:
        self._rewards()
        self.options.append(f"data.path={self._data('rows', self.uneven())}")
        if self.stage == "evaluate":
            self.options += [
                f"evaluate.policies=[{self.root / self.policy}, {self.root}/other]",
                "data.max_prompt_length=32",
            ]
            self.options += [f"evaluate.samples_per_prompt={self.pick(1, 3)}", "generation.max_new_tokens=6"]

    def _training(self) -> None:
        self.options.append(f"train.seed={self.random.randrange(1000)}")
        self.options += [f"data.path={self._data('train', self.uneven() + 2)}", "train.save_every=0"]
        self.options += [f"data.eval_path={self._data('eval', self.uneven())}", "logging.tensorboard=false"]
        # Adam's first moment is then the gradient, and its step does not magnify the rounding of a tiny gradient.
        self.options += ["optim.betas=[0.0,0.9]", "optim.eps=0.01", "optim.lr=0.003"]
        self.options += self.pick((), ("lora=r16", "lora.target_modules=[v_proj]"))  # each weight costs collectives
        self.layout += [*self.pick(*ZERO), *self.maybe(f"model.gradient_checkpointing={self.pick('true', 0.5)}")]
        if self.micro_batches == "tokens":
            self.layout.append(f"train.micro_batch_tokens={self.pick(32, 64, 256)}")
        elif self.micro_batches == "rows":
            self.layout.append("train.micro_batch_size=1")
        if self.num_ranks == 2 and self.stage != "distill":
            self.layout += self.maybe("train.sequence_parallel=2")
        if "train.sequence_parallel=2" in self.layout:  # which rejects the variants
            self.policy = "policy"
        self.options.append(f"model.path={self.root / self.policy}")

    def _supervised(self) -> None:
        self.options += ["train.max_steps=2", f"train.global_batch_size={self.batch()}", "data.max_length=32"]
        if self.stage != "rm":
            self.options += self.pick(["generation.num_prompts=0"], ["generation.max_new_tokens=4"])
        self.options += self.maybe("data.columns.weight=ratio")
        if self.stage == "sft" and self.policy in VARIANTS:
            self.layout.append("data.packing=true")
        if self.stage == "rm":
            self.options += ["rm.augment=0.5", "data.max_length=128"]
            self.options.append(f"rm.pooled_head={str(self.num_ranks != 3).lower()}")

    def _rl(self) -> None:
        section = "ppo" if self.stage == "grpo" else self.stage
        self.options.append(f"{section}.num_iterations={1 if self.num_ranks == 8 else 2}")  # for speed
        self.options += ["data.max_prompt_length=32", "generation.max_new_tokens=6"]
        self.options += self.maybe("generation.length_sampler=[3,6]")
        self.layout.append(f"{section}.frozen={self.pick('auto', 'keep', 'shard', 'shard', 'offload')}")
        self.layout += self.maybe("generation.batch_size=2")
        if self.stage == "distill":
            self.options += [f"distill.teacher={self.root}/other", f"distill.batch_size={self.batch()}"]
            return
        self._rewards(has_held_out=True)
        self.options.append(f"{section}.kl_coef={self.pick(0, 0.1)}")
        if "lora=r16" in self.options and self.pick(False, True):
            self.options.append(f"{section}.sharing=hydra")
        else:
            self.options += self.maybe(f"{section}.ref={self.root}/other")
        if self.stage == "raft":
            self.options += [f"raft.batch_size={self.pick(1, 3, 4)}", f"raft.top_fraction={self.pick(0.5, 0.2)}"]
            self.options += [f"train.global_batch_size={self.batch()}", *self.maybe("raft.strategy=top")]
            self.options.append("raft.min_reward=-1000")  # the test needs a step, also if every response fails
            return
        group_size = self.pick(2, 3) if self.stage == "grpo" else 1
        self.options += [f"ppo.samples_per_prompt={group_size}", f"ppo.rollout_batch_size={group_size * self.batch()}"]
        self.options += ["ppo.ppo_epochs=1", f"ppo.num_mini_batches={self.pick(1, group_size)}"]
        if self.stage == "grpo":  # in fp32, they mask only tokens that a rank compares with the wrong ones
            self.options += ["ppo.mask_tokens_outside=[0.99,1.01]", "ppo.mask_responses_outside=[0.99,1.01]"]
        rules = self.maybe("{pattern: e, action: discard}")
        if self.stage == "grpo" and self.pick(False, True):
            rules += ("{pattern: '^[a-z]', action: score, score: 1}",)  # which makes some groups equal
            rules += self.maybe("{pattern: o, action: score}")
            self.options.append("ppo.drop_equal_groups=1")
        self.options.append(f"reward.rules=[{', '.join(rules)}]")
