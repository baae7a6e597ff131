"""`rlhf sft`: supervised fine-tuning of a causal language model, or pre-training from scratch."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
from torch import nn

from rlhf_cli.data import batches
from rlhf_cli.data.prepare.text import PreparedText
from rlhf_cli.distributed.engine import Engine
from rlhf_cli.models.layout.documents import takes_joined_rows
from rlhf_cli.models.layout.packing import may_pack
from rlhf_cli.options.schema import SftConfig
from rlhf_cli.training.plan.supervised import dry_run
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from rlhf_cli.training.run.session import Run, as_rank
from rlhf_cli.training.supervised.samples import SampleWriter
from rlhf_cli.training.supervised.text import TextObjective, TextReader
from rlhf_cli.training.supervised.train import prepare_run, prepare_tax_text, train_model

__all__ = ["dry_run", "run"]


class LanguageModelObjective(TextObjective):
    """Token cross-entropy, with an evaluation on held-out rows and generated samples."""

    evaluates_first = True

    def __init__(self, config: SftConfig, data: PreparedText, bundle: TokenizerBundle, run: Run, model: nn.Module):
        lengths = [split.lengths for split in (data.train, data.eval) if split is not None]
        pack_length = batches.pack_length(config.data, np.concatenate(lengths)) if may_pack(model) else None
        flatten = pack_length is not None and takes_joined_rows(model)
        pad_id = bundle.tokenizer.pad_token_id
        reader = TextReader(data.train, pad_id, config.train.micro_batch_size, pack_length, flatten, run.budget)
        super().__init__(reader, config.train, run)
        self.held_out = None if data.eval is None else replace(self.text, rows=data.eval)
        source = (self.held_out or self.text).rows
        sequences = ((source.row(index), source.images_of(index)) for index in range(len(source)))
        self.samples: SampleWriter = SampleWriter(
            config.generation, config.train.seed, bundle, run, sequences, self.held_out is not None
        )

    def evaluate(self, engine: Engine, step: int) -> dict[str, float]:
        """Return the loss and perplexity per held-out token, and write samples."""
        metrics = {} if self.held_out is None else self.held_out.evaluate(engine, self.run)
        return metrics | self.samples.write(engine, step)


def train(config: SftConfig, run: Run[SftConfig]) -> dict[str, float]:
    config, bundle, data = prepare_run(config, run)
    tax_text = prepare_tax_text(config, bundle, data, run)

    def make_objective(engine: Engine) -> LanguageModelObjective:
        return LanguageModelObjective(config, data, bundle, run, engine.module)

    return train_model(config, run, bundle, None, make_objective, data, tax_text)


run = as_rank(train)
