"""Every archived model gives the scores or the greedy responses that tests/releases/outputs.py has recorded."""

import pytest

from tests.releases import LAYOUTS, RELEASES, outputs, unpack


@pytest.mark.parametrize("archive", [*RELEASES, LAYOUTS])
@pytest.mark.exhaustive_cases("0.5.0", "0.6.0", "0.8.0", "0.9.0", "0.10.0")
def test_archived_models_give_their_recorded_outputs(archive, tmp_path):
    unpack(archive, tmp_path)
    recorded = {line["model"]: line for line in outputs.recorded() if line["archive"] == archive}
    assert list(outputs.models_in(tmp_path)) == list(recorded) != []
    for name, line in recorded.items():
        if "scores" in line:
            assert outputs.scores(tmp_path / name) == pytest.approx(line["scores"], abs=1e-5), name
        else:
            tokens, logprobs = outputs.responses(tmp_path / name, [len(response) for response in line["tokens"]])
            assert tokens == line["tokens"], name
            assert logprobs == pytest.approx(line["logprobs"], abs=1e-4), name
