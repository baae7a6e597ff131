"""`rlhf sft`: supervised fine-tuning of a causal language model, or pre-training from scratch."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from rlhf_cli.data import batches
from rlhf_cli.data.prepare.text import PreparedText
from rlhf_cli.plan.supervised import dry_run as dry_run
from rlhf_cli.run.data.inputs import TokenizerBundle
from rlhf_cli.run.session import Run, as_rank
from rlhf_cli.runtime.engine import Engine
from rlhf_cli.schema import SftConfig
from rlhf_cli.supervised.samples import SampleWriter
from rlhf_cli.supervised.text import TextObjective, TextReader
from rlhf_cli.supervised.train import prepare_run, train_model


class LanguageModelObjective(TextObjective):
    """That of sft, with evaluation on held-out rows and samples."""

    evaluates_first = True

    def __init__(self, config: SftConfig, data: PreparedText, bundle: TokenizerBundle, run: Run):
        sides = [side.lengths for side in (data.train, data.eval) if side is not None]
        pack_length = batches.pack_length(config.data, np.concatenate(sides))
        flatten = config.data.packing and config.model.attn_implementation.startswith("flash")
        pad_id, size = bundle.tokenizer.pad_token_id, config.train.micro_batch_size
        super().__init__(TextReader(data.train, pad_id, size, pack_length, flatten), config.train, run)
        self.held_out = None if data.eval is None else replace(self.text, rows=data.eval)
        source = (self.held_out or self.text).rows
        sequences = ((source.row(index), source.images_of(index)) for index in range(len(source)))
        self.samples: SampleWriter = SampleWriter(
            config.generation, config.train.seed, bundle, run, sequences, self.held_out is not None
        )

    def evaluate(self, engine: Engine, step: int) -> dict[str, float]:
        """Loss and perplexity per token on the held-out rows; writes samples."""
        metrics = {} if self.held_out is None else self.held_out.evaluate(engine, self.run)
        return metrics | self.samples.write(engine, step)


def train(config: SftConfig, run: Run[SftConfig]) -> dict[str, float]:
    config, bundle, data = prepare_run(config, run)
    make_objective = lambda engine: LanguageModelObjective(config, data, bundle, run)
    return train_model(config, run, bundle, None, make_objective, data)


run = as_rank(train)
