"""The gradient of a batch of ragged rows: by the engine on any number of ranks, and by plain autograd."""

import torch

from tests.support.dist_cases import first_moments, make, rows, token_loss_sum


def own_rows(ranks, step):
    """Two rows for each rank, so that the ranks' micro-batches have different lengths."""
    return rows(step)[2 * ranks.rank : 2 * ranks.rank + 2]


def engine_gradients(ranks, stage, model, num_steps=3):
    """The gradients of the last step, by name. The weights do not move; ZeRO-3 prefetches from its third step on."""
    engine = make(ranks, stage, model=model.train(), betas=[0.0, 0.9], max_grad_norm=0.0)
    for step in reversed(range(num_steps)):
        engine.backward(token_loss_sum(engine.forward, own_rows(ranks, step)))
        engine.step(0.0)
    found = first_moments(engine)
    engine.destroy()
    return found


def plain_gradients(ranks, model):
    token_loss_sum(model.train(), rows(0)[: 2 * ranks.world_size]).backward()
    return {name: p.grad for name, p in model.named_parameters() if p.requires_grad}


def assert_same_gradients(found, expected):
    assert found.keys() == expected.keys()
    largest = max(float(gradient.abs().max()) for gradient in expected.values())
    for name, gradient in expected.items():
        torch.testing.assert_close(found[name], gradient, rtol=1e-4, atol=1e-5 * largest, msg=name)
