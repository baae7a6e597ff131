"""Run teacher and student over responses, to measure their divergence or to train on it.

The teacher reads all responses of an iteration first and keeps its last hidden states, so that only its head is needed
while the student trains. Shapes: R responses, T trained tokens of the longest, N such tokens in a micro-batch.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor

from rlhf_cli.data.batches import IGNORED
from rlhf_cli.data.sample import Sample
from rlhf_cli.distributed.engine import read_step
from rlhf_cli.models import long_rope, router
from rlhf_cli.models.architecture import backbone, plain_model, vocab_size
from rlhf_cli.models.heads.divergence_head import TeacherHead
from rlhf_cli.models.heads.lm_head import enable_loss
from rlhf_cli.ops.divergence import Divergence
from rlhf_cli.options.schema import DistillMethodConfig
from rlhf_cli.training.finite import check_finite
from rlhf_cli.training.rl.forward import ResponseBatch, collate_responses, gather_tokens, response_batches
from rlhf_cli.training.rl.micro_batches import count_sequences
from rlhf_cli.training.rl.passes import ForwardPasses

STEP_MEANS = ("loss", "distill/reverse_kl", "policy/entropy_avg", router.METRIC)


class TeacherStates(NamedTuple):
    """The teacher's last hidden states for some responses, and the head that turns them into logits.

    Attributes:
        batches: This rank's micro-batches, each with the hidden states (N, H) of its targets in CPU memory.
        num_sequences, num_tokens: Over all ranks.
    """

    head: TeacherHead
    batches: list[tuple[ResponseBatch, Tensor]]
    num_sequences: int
    num_tokens: int


class Distiller:
    """The passes of a distillation run. All ranks call its methods together."""

    def __init__(self, passes: ForwardPasses, settings: DistillMethodConfig):
        self.settings = settings
        self.ends = passes.models.ends
        self.for_teacher = passes.models.for_teacher
        self.shares_prompts = passes.models.teacher_prompts is None
        self.batching = passes.batching
        self.run = passes.run
        self.pad_id = passes.models.pad_id
        self.student = passes.models.policy
        self.teacher = passes.models.reference
        self.transform = enable_loss(self.teacher.module).transform
        # Either head may be padded beyond the tokenizer's size.
        self.num_tokens = min(vocab_size(self.student.module), vocab_size(self.teacher.module))

    @torch.no_grad()
    def read(self, samples: Sequence[Sample], parts: Sequence[range]) -> list[TeacherStates]:
        """Run the teacher over each part of the responses. Raises StopRequested."""
        for_teacher = list(map(self.for_teacher, samples))
        with self.teacher.gathered() as teacher:
            model = plain_model(teacher)
            module = model.get_output_embeddings()
            if self.teacher.placement != "keep":  # its weights are released when this block ends
                module = copy.deepcopy(module)
            head = TeacherHead(module, self.transform, self.num_tokens, self.ends.policy, self.ends.reference_only)
            states = []
            for rows in parts:
                batches = []
                for batch, read in self._paired_batches(samples, for_teacher, rows):
                    # The student can sample a row of its padding that the teacher does not have.
                    input_ids = read.input_ids.where(read.input_ids < self.num_tokens, self.pad_id)
                    is_read = (read.targets != IGNORED).to(input_ids.device)
                    position_ids = read.position_ids.to(input_ids.device)
                    with long_rope.by_document(model, position_ids, is_read, predicts=True):
                        output = backbone(model)(input_ids=input_ids, position_ids=position_ids, use_cache=False)
                    batches.append((batch, output.last_hidden_state[is_read].cpu()))
                num_tokens = sum(samples[row].num_sampled for row in rows)
                states.append(TeacherStates(head, batches, count_sequences(samples, rows), num_tokens))
        self.run.raise_if_stop_requested()
        return states

    def step(self, states: TeacherStates, step: int, lr: float) -> dict[str, float]:
        """Take the run's optimizer step `step` (0 is the first) on the mean divergence per token.

        Returns:
            Its metrics, the same on every rank.

        Raises:
            RunFailed: The loss or the gradient is not finite.
        """
        sums = torch.zeros(len(STEP_MEANS), dtype=torch.float64, device=self.run.ranks.device)
        for batch, hidden in states.batches:
            divergence = self._compare(states.head, batch, hidden, self.settings.temperature)
            loss = divergence.total / max(1, states.num_tokens)
            per_token = torch.stack([divergence.per_token, divergence.reverse_kl, divergence.entropy])
            sums[:3] += per_token.double().sum(1) / max(1, states.num_tokens)
            if router_term := router.take_router_term(self.student.module, bool(len(hidden)), states.num_sequences):
                loss = loss + router_term.coef * router_term.total
                sums[3] += router_term.total.detach()
            self.student.backward(loss)
        means, norms = read_step(dict(zip(STEP_MEANS, sums, strict=True)), {"grad_norm": self.student.step(lr)})
        if not router.has_router_loss(self.student.module):
            del means[router.METRIC]
        check_finite(self.run.config, step + 1, {"loss": means["loss"]}, norms, self.student.scales_loss, "the teacher")
        return means | ({"skipped": 1.0} if self.student.skipped else norms)

    @torch.no_grad()
    def measure(self, samples: Sequence[Sample], temperature: float) -> tuple[Tensor, Tensor]:
        """The divergence and the reverse KL of each response, (R,) each in nats. Raises StopRequested."""
        (states,) = self.read(samples, [range(len(samples))])
        results = [(batch, self._compare(states.head, batch, hidden, temperature)) for batch, hidden in states.batches]
        divergence = gather_tokens([(batch, result.per_token) for batch, result in results], samples, self.run.ranks)
        reverse_kl = gather_tokens([(batch, result.reverse_kl) for batch, result in results], samples, self.run.ranks)
        return divergence.double().sum(1), reverse_kl.double().sum(1)

    def _batches(self, samples: Sequence[Sample], rows: range) -> Iterator[ResponseBatch]:
        return response_batches(samples, rows, self.pad_id, self.batching, self.run.ranks)

    def _paired_batches(
        self, samples: Sequence[Sample], for_teacher: Sequence[Sample], rows: range
    ) -> Iterator[tuple[ResponseBatch, ResponseBatch]]:
        """Yield the student's micro-batches, each with the teacher's for the same targets."""
        if self.shares_prompts:
            yield from zip(self._batches(samples, rows), self._batches(for_teacher, rows), strict=True)
            return
        for batch in self._batches(samples, rows):  # a plan for other lengths would group the responses differently
            members = batch.response_rows.unique_consecutive().tolist()
            yield batch, collate_responses(for_teacher, members, self.pad_id, device=self.run.ranks.device)

    def _compare(self, head: TeacherHead, batch: ResponseBatch, hidden: Tensor, temperature: float) -> Divergence:
        head = replace(head, transform=head.transform._replace(temperature=temperature))
        divergence: Divergence = self.student.forward(
            input_ids=batch.input_ids,
            position_ids=batch.position_ids,
            targets=batch.targets,
            teacher=head.target(hidden.to(batch.input_ids.device, non_blocking=True), self.settings.beta),
            temperature=temperature,
        )
        return divergence
