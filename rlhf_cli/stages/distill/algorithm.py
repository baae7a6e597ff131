"""`rlhf distill`: a student learns a teacher's next-token distributions (Agarwal et al., arXiv 2306.13649).

The student is the policy of the RL loop, and the teacher is its reference.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from statistics import fmean

from torch import Tensor

from rlhf_cli.common.stats.means import ratio_of
from rlhf_cli.data.prepare.prompts import PreparedPrompts
from rlhf_cli.data.prepare.text import PreparedText
from rlhf_cli.data.sample import Sample
from rlhf_cli.options.schedule import learning_rate
from rlhf_cli.options.schema import DistillConfig
from rlhf_cli.rollout.jobs import request_for
from rlhf_cli.stages.distill.data_responses import prompts_of, sample_of, text_settings
from rlhf_cli.stages.distill.teacher import check_teacher
from rlhf_cli.stages.distill.update import Distiller
from rlhf_cli.training.rl.engine_check import EngineCheck
from rlhf_cli.training.rl.generation import SampleGenerator, response_limits
from rlhf_cli.training.rl.loop import IterationLoop
from rlhf_cli.training.rl.metrics import Work, text_metrics
from rlhf_cli.training.rl.micro_batches import count_tokens
from rlhf_cli.training.rl.saving import RlCheckpointer
from rlhf_cli.training.rl.startup import open_prompts, start_loop
from rlhf_cli.training.rl.state import RlState
from rlhf_cli.training.run.data.images import for_data
from rlhf_cli.training.run.data.inputs import load_policy_bundle, load_rows, record_rows
from rlhf_cli.training.run.session import Run, as_rank

SUMMARY = ("loss", "text/length", "perf/samples_per_s", "perf/tokens_per_s", "perf/peak_memory_gb", "perf/mfu")
TRUNCATED_FRACTION = 0.95
MIN_TRUNCATED = 64  # responses, so that a small batch raises no alarm by chance
GRACE_ITERATIONS = 20  # a base model first has to learn to end a turn


@dataclass
class DistillState(RlState):
    """What a checkpoint stores beside the loop's own state.

    Attributes:
        num_truncated: Truncated responses since the last iteration in which enough of them ended.
    """

    num_truncated: int = 0


class DistillLoop(IterationLoop[DistillConfig, DistillState]):
    """The iteration loop with a teacher. `text` has the rows if their responses are trained on."""

    def __init__(
        self,
        run: Run[DistillConfig],
        state: DistillState,
        generator: SampleGenerator,
        prompts: PreparedPrompts,
        checkpointer: RlCheckpointer,
        text: PreparedText | None,
    ):
        super().__init__(run, state, generator, prompts, checkpointer)
        self.text = text
        self.distiller = Distiller(self.passes, self.config.distill)

    def reference_metrics(self, samples: Sequence[Sample]) -> dict[str, float]:
        """The exact reverse KL along the student's responses, and the loss on held-out responses."""
        divergence, kl = self.distiller.measure(samples, 1.0)
        metrics = {"eval_kl": kl.mean().item(), **_per_token("eval_kl_per_token", kl, samples)}
        loss_temperature = self.distiller.settings.temperature
        if self.text is not None and self.text.eval is not None:
            samples = [sample_of(self.text.eval, prompt.row_number) for prompt in self.eval_prompts]
        if self.text is not None or loss_temperature != 1.0:
            divergence, _ = self.distiller.measure(samples, loss_temperature)
        return metrics | _per_token("eval_divergence", divergence, samples)


def train(config: DistillConfig, run: Run[DistillConfig]) -> dict[str, float]:
    """Run all iterations and save the student. Returns the final metrics, or {} if the run was interrupted."""
    text = None
    if config.distill.responses == "student":
        bundle, prompts = open_prompts(run)
    else:
        run.announce("reading and tokenizing the data")
        bundle = load_policy_bundle(config, run)
        text = load_rows(text_settings(config), bundle, run, "data")
        bundle = for_data(bundle, text, config)
        prompts = prompts_of(text, config, bundle)
        bundle = bundle.as_trained(config.data, text.info)
        run.update_manifest(**bundle.template.manifest_entries, data=text.info)
        record_rows(text, run)
    check_teacher(config, bundle)

    loop = start_loop(run, bundle, prompts, DistillState(prompts.digest), partial(DistillLoop, text=text))
    if not loop.train(lambda: iterate(loop)):
        return loop.interrupted()
    return loop.finish(SUMMARY)


run = as_rank(train)


def iterate(loop: DistillLoop) -> None:
    """Take a batch of responses and train on it. Raises StopRequested before anything has changed, never after."""
    settings = loop.config.distill
    state = loop.state
    samples = next_samples(loop)
    loop.clock.lap("generate")
    loop.run.phase("reading with the teacher")
    rows = range(len(samples))
    parts = [rows[start : start + settings.step_size] for start in rows[:: settings.step_size]]
    mini_batches = loop.distiller.read(samples, parts)
    loop.note_initial_policy(samples)
    gap = EngineCheck(loop.passes, samples, state.iteration).result()
    loop.clock.lap("score")
    loop.run.phase("updating")
    steps = []
    for number, states in enumerate(mini_batches, start=state.steps):
        lr = learning_rate(loop.config.optim, number, settings.total_steps)
        steps.append(loop.distiller.step(states, number, lr))
    loop.clock.lap("train")

    state.cursor += len(samples)
    num_read = count_tokens(samples, rows, share_prompts=False)
    work = Work(0, num_read, num_read, has_generated=loop.text is None)
    line = loop.finish_iteration(samples, len(steps), work)
    names = dict.fromkeys(name for step in steps for name in step)
    line |= {name: fmean(step[name] for step in steps if name in step) for name in names} | {"learning_rate": lr}
    if loop.text is None:
        line |= text_metrics(samples, loop.models.bundle.tokenizer, loop.models.vocab_size)
    else:
        line["text/length"] = fmean(sample.num_sampled for sample in samples)
    shown = {
        "loss": f"{line['loss']:.4f}",
        "length": f"{line['text/length']:.0f}",
        "tokens/s": f"{line['perf/tokens_per_s']:,.0f}",
    }
    loop.report(line, shown, check_endings(loop.config, state, samples) if loop.text is None else {}, gap)
    if loop.text is None:
        loop.store_responses(samples, None, {"group": range(len(samples))})


def check_endings(config: DistillConfig, state: DistillState, samples: Sequence[Sample]) -> dict[str, str]:
    """Count a finished iteration's truncated responses, and return the alarm if the student does not end them."""
    if config.generation.length_sampler is not None:  # truncation is intended
        return {}
    count = sum(sample.ending == "length" for sample in samples)
    state.num_truncated = state.num_truncated + count if count >= TRUNCATED_FRACTION * len(samples) else 0
    if state.num_truncated < MIN_TRUNCATED or state.iteration < min(GRACE_ITERATIONS, config.distill.num_iterations):
        return {}
    message = (
        "almost none of the student's latest responses ended. If the teacher's responses are longer than"
        f" generation.max_new_tokens={config.generation.max_new_tokens}, raise it"
    )
    if config.distill.divergence != "forward_kl":
        message += ". If the student is a base model, set distill.divergence=forward_kl or run SFT first"
    return {"truncated": message}


def next_samples(loop: DistillLoop) -> list[Sample]:
    """The responses of the next iteration, on every rank. Raises StopRequested."""
    config = loop.config
    state = loop.state
    size = config.distill.batch_size
    prompts = loop.generator.take(state.cursor, size)
    if loop.text is not None:
        return [sample_of(loop.text.train, prompt.row_number) for prompt in prompts]
    limits = response_limits(config.generation, size, (config.train.seed, state.iteration))
    requests = {i: request_for(prompt, state.cursor + i, int(limits[i])) for i, prompt in enumerate(prompts)}
    return list(loop.generator.generate(prompts, requests, config.generation, version=state.iteration).values())


def _per_token(name: str, sums: Tensor, samples: Sequence[Sample]) -> dict[str, float]:
    """The mean per token of the responses' `sums` (R,), and its standard error with responses as independent units."""
    return ratio_of(sums.tolist(), [sample.num_sampled for sample in samples]).metrics(name)
