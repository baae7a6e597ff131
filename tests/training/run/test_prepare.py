"""The memory trial measures the models that will train."""

from unittest import mock

from rlhf_cli.models.heads.lm_head import KERNELS
from rlhf_cli.models.layout.documents import documents_min_length
from rlhf_cli.ops import compiler
from rlhf_cli.training.rl import startup
from tests.support.family_runs import FamilyRuns, run_words


def seen_by_the_trial(ranks, **arguments):
    """For the policy and the critic, the rows that get a layout, and whether norms and head are compiled."""
    seen = []

    def note(engines, *_, **__):
        for model in (engine.module for engine in engines):
            is_head_compiled = any(hasattr(module, KERNELS) for module in model.modules())
            seen.append((documents_min_length(model), "forward" in vars(model.model.norm), is_head_compiled))

    with (
        mock.patch.object(startup, "try_largest_pass", note),
        mock.patch.multiple(compiler, compile_function=lambda function: function, _compiled={}),
    ):
        run_words(ranks, **arguments)
    return seen


def test_the_trial_of_an_rl_run_gets_compiled_models_with_their_layouts(run_on_ranks, tmp_path):
    words = FamilyRuns("mistral", tmp_path, None).words("ppo", "model.compile=true", "ppo.num_iterations=1")
    (seen,) = run_on_ranks(1, f"{__name__}:seen_by_the_trial", stage="ppo", run_dir=str(tmp_path / "run"), words=words)
    assert seen == [(6, True, True), (6, True, False)], "the window has 6 tokens, and a critic has no softmax"
