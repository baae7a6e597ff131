"""A run neither deletes nor replaces a checkpoint that another command reads."""

from pathlib import Path

import pytest

from rlhf_cli.config.checks import check_request
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.distributed import checkpoint
from rlhf_cli.runs import checkpoint_models
from rlhf_cli.store.needed import why_needed
from rlhf_cli.store.reading import reading


def save_state(ranks, run_dir, step, note, keep):
    checkpoint.save(Path(run_dir), step, ranks, {}, {"note": note}, keep)


@pytest.fixture
def save(run_on_ranks, tmp_path):
    def save(step, note="first", keep=1):
        run_on_ranks(1, f"{__name__}:save_state", run_dir=str(tmp_path), step=step, note=note, keep=keep)
        return checkpoint.step_dir(tmp_path, step)

    return save


def steps(run_dir):
    return sorted(int(path.name[-8:]) for path in (run_dir / "checkpoints").iterdir())


@pytest.fixture
def converting(monkeypatch):
    """Call a function in place of the conversion."""

    def install(meanwhile):
        monkeypatch.setattr(checkpoint_models, "_model_config", lambda *_: {})
        monkeypatch.setattr(checkpoint_models, "convert", lambda *_: meanwhile())

    return install


def test_a_checkpoint_stays_only_while_it_is_converted(save, converting, tmp_path):
    first = save(1)
    converting(lambda: save(2))
    checkpoint_models.prepare_checkpoint(str(first))
    assert steps(tmp_path) == [1, 2]
    save(3)
    assert steps(tmp_path) == [3]


def test_a_checkpoint_stays_while_it_waits_for_its_conversion(save, converting, tmp_path):
    policies = [save(1), save(2, keep=2)]
    seen = []
    converting(lambda: seen.append(save(3).exists() and steps(tmp_path)))
    words = [f"evaluate.policies=[{policies[0]},{policies[1]}]", "data.path=rows.jsonl"]
    check_request(compose_stage("evaluate", words).config, 1, False, True)
    assert seen == [[1, 2, 3]] * 2


def test_a_reader_may_come_after_the_checkpoint_was_chosen_for_deletion(save):
    first = save(1)
    assert why_needed(first) is None
    with reading([first]):
        assert why_needed(first)
        checkpoint.remove(first)
    assert checkpoint.find_damage(first) is None


def test_a_step_that_is_saved_again_is_not_replaced_under_its_reader(save, tmp_path):
    first = save(1)
    with reading([first]):
        save(1, "second")
    assert (steps(tmp_path), checkpoint.saved_state(first)) == ([1], {"note": "first"})
    assert checkpoint.saved_state(save(1, "third")) == {"note": "third"}
