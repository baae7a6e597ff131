"""The manifest's entries, its upgrade and its status, and the table that decides a run's fate."""

import json

import pytest

from rlhf_cli.common.files import write_json
from rlhf_cli.store.decision import Action, Fact, decide
from rlhf_cli.store.manifest import read_manifest, update_manifest
from rlhf_cli.store.record import Manifest
from tests.releases import RELEASES, unpack


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.exhaustive_cases(*RELEASES[1:-1])
def test_a_released_manifest_is_upgraded_only_in_memory(release, tmp_path):
    unpack(release, tmp_path)
    for run in (tmp_path / "runs").iterdir():
        stored = json.loads((run / "manifest.json").read_text())
        manifest = read_manifest(run)
        assert not manifest.keys() - Manifest.__annotations__.keys()
        assert (manifest["started_by"], manifest["code_changes"]) == (release.replace("0.1.0", "0.2.0"), [])
        update_manifest(run, seed=7)
        assert json.loads((run / "manifest.json").read_text()) == stored | {"seed": 7}


@pytest.mark.parametrize(
    ("before", "after"), [("complete", "failed"), ("complete", "interrupted"), ("interrupted", "complete")]
)
def test_an_illegal_change_of_status_writes_nothing(tmp_path, before, after):
    write_json(tmp_path / "manifest.json", {"status": before})
    with pytest.raises(AssertionError, match=f"{before} to {after}"):
        update_manifest(tmp_path, status=after)
    assert read_manifest(tmp_path)["status"] == before


def test_a_run_is_replaced_only_on_request_and_left_only_if_it_matches():
    differences = Fact.CONFLICTS | Fact.OUTDATED | Fact.LOST
    for facts in map(Fact, range((~Fact.NONE).value + 1)):
        action = decide(facts)
        if action is Action.REPLACE:
            assert Fact.REDO in facts
            assert Fact.JUDGED not in facts
            assert facts & (differences | Fact.LONGER)
        elif action is Action.LEAVE:
            assert Fact.COMPLETE in facts
            assert not facts & (differences | Fact.CHANGES)
        elif action is Action.RECREATE:  # it deletes checkpoints
            assert Fact.TRAINS not in facts
