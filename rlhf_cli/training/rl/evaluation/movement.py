"""How far RL has moved the policy, on responses of the first iteration. See training/run/movement.py.

The logged KL cannot tell: its reference may be another model, and it is measured before an iteration's update.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.prompts.sequence import prompt_of_row
from rlhf_cli.data.sample import Sample
from rlhf_cli.training.rl.passes import ForwardPasses
from rlhf_cli.training.run.movement import PROBE_TOKENS, probe_rows


def make_probe(samples: Sequence[Sample]) -> list[dict[str, Any]]:
    """The beginnings of a few responses, as JSON values for the checkpoint."""
    samples = [sample.sequences[0] for sample in samples]
    return [
        {
            "prompt_ids": samples[i].prompt_ids.tolist(),
            "response_ids": samples[i].response_ids[:PROBE_TOKENS].tolist(),
            "tool_results": np.flatnonzero(~samples[i].loss_mask[:PROBE_TOKENS]).tolist(),
            **({"row_number": samples[i].prompt.row_number} if samples[i].prompt.images else {}),
        }
        for i in probe_rows(np.ones(len(samples)))
    ]


def measure_probe(passes: ForwardPasses, probe: Sequence[Mapping[str, Any]], prompts: Sequence[Prompt]) -> list[float]:
    """The policy's log-probabilities of the probe's sampled tokens. All ranks call it.

    Args:
        prompts: Those of training, which have the images.
    """
    samples = []
    for row in probe:
        sample = Sample.from_tokens(np.array(row["prompt_ids"], np.int32), np.array(row["response_ids"], np.int32))
        if "row_number" in row:
            sample = replace(sample, prompt=prompt_of_row(prompts, row["row_number"]))
        is_sampled = ~np.isin(np.arange(len(sample.response_ids)), row["tool_results"])
        samples.append(replace(sample, loss_mask=is_sampled))
    logprobs = passes.logprobs(passes.models.policy.forward, samples, passes.config.generation.temperature)
    return [
        value for row, sample in zip(logprobs, samples, strict=True) for value in row[: sample.num_sampled].tolist()
    ]
