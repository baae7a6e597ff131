"""The options of `rlhf distill`."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from rlhf_cli.errors import Problem
from rlhf_cli.schema.options import opt, unread


@dataclass
class DistillMethodConfig:
    """Generalized knowledge distillation (arXiv 2306.13649)."""

    teacher: str | None = opt(
        None, "the model to imitate, with the student's vocabulary: run directory, local directory or Hub ID"
    )
    divergence: Literal["reverse_kl", "forward_kl", "jsd"] = opt(
        "reverse_kl",
        "reverse_kl: KL(student || teacher), which seeks the teacher's modes; forward_kl: KL(teacher || student),"
        " which covers all of them; jsd: generalized Jensen-Shannon divergence",
    )
    jsd_beta: float = opt(
        0.5, "jsd: the teacher's weight in the mixture; near 0 it acts as forward_kl, near 1 as reverse_kl", gt=0, lt=1
    )
    temperature: float = opt(
        1.0, "softmax temperature of both models in the loss; sampling uses generation.temperature", gt=0
    )
    responses: Literal["student", "data"] = opt(
        "student", "train on responses that the student generates (on-policy), or on those in data.path"
    )
    num_iterations: int = opt(100, "number of iterations; each trains once on a batch of responses", ge=1)
    batch_size: int = opt(64, "responses per iteration, over all ranks", ge=1)
    num_mini_batches: int = opt(1, "optimizer steps per iteration", ge=1)
    frozen: Literal["auto", "keep", "shard", "offload"] = opt(
        "auto",
        "placement of the teacher between uses; keep: a full copy on every GPU; shard: split across ranks; offload:"
        " in CPU memory; auto = shard with multi-rank ZeRO-3, otherwise keep",
    )

    def check(self) -> Iterator[Problem]:
        if not self.teacher:
            yield Problem("teacher", "is required: a run directory, a local directory or a Hub ID")
        if self.divergence != "jsd":
            yield from unread(self, ("jsd_beta",), "distill.divergence=jsd")
        if self.batch_size % self.num_mini_batches:
            wrong = f"{self.batch_size} is not a multiple of distill.num_mini_batches = {self.num_mini_batches}"
            yield Problem("batch_size", wrong)

    @property
    def beta(self) -> float:
        """The divergence as one number: 0 is the forward KL and 1 the reverse KL."""
        return {"forward_kl": 0.0, "reverse_kl": 1.0, "jsd": self.jsd_beta}[self.divergence]

    @property
    def step_size(self) -> int:
        """Responses per optimizer step."""
        return self.batch_size // self.num_mini_batches

    @property
    def total_steps(self) -> int:
        return self.num_iterations * self.num_mini_batches
