"""What each release stored opens, resumes and can be built on; what it offered is still there.

The archives in tests/releases/ hold tiny runs that the releases themselves made. To add one, see releases/make.py.
"""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from rlhf_cli import __version__, api, cli
from rlhf_cli.commands.browse.index import Index
from rlhf_cli.commands.browse.page import Pages
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.distributed.checkpoint import saved_state
from rlhf_cli.distributed.process import rank_log
from rlhf_cli.options.schema import SourceConfig
from rlhf_cli.options.schema.removed import REMOVED_OPTIONS, REMOVED_VALUES
from rlhf_cli.options.schema.source_types import regraded_types
from rlhf_cli.reporting.analysis.findings import read_findings
from rlhf_cli.reporting.analysis.stored import evaluation_files, stream_responses, training_files
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.stages.annotate.desk import Desk
from rlhf_cli.stages.annotate.study import Study
from rlhf_cli.store.bases import adapters_of
from rlhf_cli.store.manifest import read_manifest, update_manifest
from tests.releases import ANNOTATE, DRAFT, RELEASES, interface, judge, read_json, rewind, unpack
from tests.support.quick_rank import be_quick_rank
from tests.support.ranks import fork_context
from tests.support.same_runs import timeless
from tests.support.stored_runs import accepted_plan

UNNUMBERED = ("0.1.0", "0.2.0", "0.3.0")  # all of them stored "0.1.0" as their version
INTERMEDIATE = RELEASES[1:-1]
# By run: the earlier releases from which CI also takes it, for a stored format that its other cases lack.
OTHER_FORMATS = {
    "sft": ("0.1.0", "0.6.0"),
    "solution": ("0.1.0",),
    "rm": ("0.1.0",),
    "ppo": ("0.1.0", "0.9.0"),
    "raft": ("0.7.0",),
    "ppo_evaluated": ("0.6.0",),
    "grpo_lag": ("0.4.0",),
    "raft_environment": ("0.3.0",),
    "evaluate": ("0.2.0",),
    "export": ("0.4.0",),
    "grpo_findings": ("0.5.0",),
}
PLOTTED = (("0.1.0", "sft"), ("0.1.0", "ppo"))  # today's plots are most likely to misread the oldest metrics
GAINS = ("eval_reward_before", "eval_gain", "eval_gain_stderr")
UNSTABLE = ("alarm/", "rollout/prefilled_tokens", "rollout/slot_use", "rollout/decode_steps", "rollout/tokens_per")
COMMANDS = {release: read_json(release, "commands.json") for release in RELEASES}


def as_stored(expected):
    """Equal to numbers that a release computed on another CPU, whose kernels round differently.

    A metric's rounding error grows with its size, as for a perplexity, or with the size of the log-probabilities that
    it is a difference of, as for a KL near 0. So both a relative and an absolute tolerance are needed. With AVX-512,
    AVX2 and scalar kernels, the errors are below 2% of this one; lost optimizer moments exceed it.
    """
    return pytest.approx(expected, rel=1e-4, abs=1e-4)


def is_before(release: str, other: str) -> bool:
    return RELEASES.index(release) < RELEASES.index(other)


def runs(*names: str) -> list:
    """CI takes each run from the last release that has it, and from those of OTHER_FORMATS."""
    cases = []
    for name in names:
        releases = [release for release in RELEASES if name in COMMANDS[release]]
        for release in releases:
            is_exhaustive = release not in (releases[-1], *OTHER_FORMATS.get(name, ()))
            cases.append(pytest.param(release, name, marks=[pytest.mark.exhaustive] if is_exhaustive else []))
    return cases


@pytest.fixture
def stored(release, tmp_path, monkeypatch):
    """Work in a directory with the release's data, token cache and runs."""
    unpack(release, tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RLHF_CACHE", str(tmp_path / "cache"))


@pytest.fixture
def rlhf(release, stored, forked_rank, capfd, monkeypatch):
    """rlhf(run name, *overrides) repeats the release's command, and returns all that it printed."""

    def run(name: str, *overrides: str, exit_code: int = 0) -> str:
        if (release, name) not in PLOTTED:
            monkeypatch.setattr("tests.support.ranks._be_only_rank", be_quick_rank)
        code = cli.main([*COMMANDS[release][name], *overrides])
        run_dir = next((word.partition("=")[2] for word in overrides if word.startswith("run_dir=")), f"runs/{name}")
        output = "".join(capfd.readouterr()) + "".join(log.read_text() for log in Path(run_dir).glob("logs/*0.log"))
        assert code == exit_code, output
        return " ".join(output.split())

    return run


@pytest.fixture
def questions(monkeypatch):
    """The questions that the judge of the stored runs receives."""
    fork_context()  # its server outlives this test, and must not inherit the proxy
    with judge.mock_judge() as mock:
        for name, value in mock.variables.items():
            monkeypatch.setenv(name, value)
        yield mock.questions


def names_in(run_dir: Path) -> set[str]:
    """The keys of the manifest and the names of all metrics. Alarms are logged only when they are raised."""
    manifest = read_manifest(run_dir)
    manifest.pop("reference_seconds", None)  # only of a start that computed the reference
    manifest.pop("conventions", None)  # only of a run that keeps them
    logged = {name for line in read_metrics(run_dir) for name in line if not name.startswith("alarm/")}
    names = {*manifest, *(f"final {name}" for name in manifest["metrics"]), *(f"logged {name}" for name in logged)}
    lost = lost_gains(run_dir)
    return {name for name in names if not name.endswith(lost)}


def lost_gains(run_dir: Path) -> tuple[str, ...]:
    """The metrics that a resume omits, because one of the run's reward sources now scores differently."""
    manifest = read_manifest(run_dir)
    if manifest["stage"] not in ("ppo", "raft"):
        return ()
    types = [source["type"] for source in StoredRun.open(run_dir).config["reward"]["sources"]]
    return GAINS if regraded_types(manifest["grading"], types or ["environment"]) else ()


def repeatable_metrics(run_dir: Path) -> list[dict]:
    lost = lost_gains(run_dir)
    return [{name: value for name, value in line.items() if name not in lost} for line in read_metrics(run_dir)]


def losses(run_dir: Path) -> list[float]:
    return [line["loss"] for line in read_metrics(run_dir) if "loss" in line]


def assert_same_metrics(found: list[dict], expected: list[dict]) -> None:
    """All stored metrics but alarms, and those that depend on the clock or on batching. Later releases may add some."""
    for found_line, stored_line in zip(found, expected, strict=True):
        stored_line = {name: value for name, value in timeless(stored_line).items() if not name.startswith(UNSTABLE)}
        assert {name: found_line[name] for name in stored_line} == as_stored(stored_line)


def rows_of(path: Path) -> list[dict]:
    return [json.loads(line) for line in path.read_text().splitlines()]


# --- the interface


def test_the_last_releases_options_accept_what_they_accepted_or_are_listed_as_removed():
    today = interface.options()
    released = read_json(RELEASES[-1], "interface.json")["options"]
    assert len(released) > 500
    lost = {
        (key.partition(" ")[2], value)
        for key, values in released.items()
        for value in {*values} - {*today.get(key, ())}
    }
    listed = {(key, repr(value)) for key, value in REMOVED_VALUES}
    assert {(key, value) for key, value in lost - listed if key not in REMOVED_OPTIONS} == set()


@pytest.mark.exhaustive
def test_released_recipes_and_groups_compose():
    released = {tuple(choice) for release in RELEASES for choice in read_json(release, "interface.json")["choices"]}
    assert ("sft", "conf=quickstart") in released
    for stage, override in released:
        api.compose(stage, [override])


@pytest.mark.parametrize("release", RELEASES)
def test_released_functions_take_the_same_arguments(release):
    released = read_json(release, "interface.json")["python"]
    assert "rlhf_cli.api:compose" in released
    for name, parameters in released.items():
        assert [today for today in interface.parameters(name) if today in parameters] == parameters, name


# --- finished runs


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.exhaustive_cases(*INTERMEDIATE)
def test_finished_runs_accept_their_config(release, stored):
    """tests/store/test_upgrade.py repeats their commands."""
    for name, (stage, *_) in COMMANDS[release].items():
        run_dir = Path("runs", name)
        if not (run_dir / read_manifest(run_dir)["output"]["path"]).exists():
            continue  # left out of the archive
        composed = compose_stage(stage, [f"conf={run_dir}/config.yaml", f"run_dir={run_dir}"])
        assert composed.problems + composed.unmet == [], name
        state = "unfinished" if stage == "export" else "finished"  # an export always checks its files again
        assert accepted_plan(run_dir, composed.values, "auto").state == state, name


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.exhaustive_cases(*INTERMEDIATE)
def test_browse_shows_the_responses_of_all_rl_runs(release, stored):
    run_dirs = {path.parent.parent for path in Path("runs").glob("*/samples/iteration_*")}
    assert run_dirs
    for run_dir in run_dirs:
        pages = Pages(Index(run_dir))
        for query, files in (("iteration=1", training_files), ("split=held-out&iteration=0", evaluation_files)):
            num_rows = sum(len(rows_of(path)) for path in list(files(run_dir).values())[:1])
            status, document = pages.render(query)
            assert (status, document.count("<article")) == (200, num_rows), run_dir
        pages.index.close()


@pytest.mark.parametrize(("release", "name"), runs("generate", "evaluate"))
def test_browse_shows_generated_responses(stored, name):
    run_dir = Path("runs", name)
    pages = Pages(Index(run_dir))
    status, document = pages.render("")
    pages.index.close()
    assert (status, document.count("<article")) == (200, len(rows_of(run_dir / "responses.jsonl")))


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.exhaustive_cases(*INTERMEDIATE)
def test_the_report_reads_all_runs(release, stored, capsys, monkeypatch):
    if release == RELEASES[-1]:  # drawing takes most of the time, and other tests draw such runs
        monkeypatch.setattr("rlhf_cli.commands.report.page.as_svg", lambda *arguments: "")
    assert cli.main(["report", *(f"runs/{name}" for name in COMMANDS[release])]) == 0
    shown = capsys.readouterr()
    assert f"{len(COMMANDS[release])} runs" in shown.out
    assert "note:" not in shown.err
    page = Path("report.html").read_text()
    assert f"rlhf-cli {'0.3.0 or earlier' if release in UNNUMBERED else release}," in page


@pytest.mark.parametrize(("release", "name"), runs("grpo_findings"))
def test_rollouts_and_findings_are_read(stored, name):
    """The reward is minus a hundredth of a response's length."""
    run_dir = Path("runs", name)
    responses = list(stream_responses(training_files(run_dir)[2]))
    assert [response.group for response in responses] == [number // 8 for number in range(64)]
    for response in responses:
        assert response.by_source == {"function": -len(response.text.removeprefix(" ")) / 100}
    assert sum(response.advantage for response in responses) == as_stored(0)
    (analysis,) = read_findings(run_dir)
    assert [(finding.source, finding.name) for finding in analysis.favored] == [("function", "shorter responses")]


@pytest.mark.parametrize(("release", "name"), runs("score_probes"))
def test_the_report_shows_a_score_summary(stored, name):
    summary = json.loads(Path("runs", name, "summary.json").read_text())
    assert cli.main(["report", f"runs/{name}"]) == 0
    assert summary["probes"]["total"]["sentence"] in Path("report.html").read_text()


@pytest.mark.parametrize(("release", "name"), runs("grpo_agent"))
def test_an_input_record_tells_which_file_was_edited(stored, release, name):
    run_dir = Path("runs", name)
    stage, *overrides = COMMANDS[release][name]
    Path("own_agents.py").write_text(Path("own_agents.py").read_text().replace("total = 0", "total = 1"))
    compared = StoredRun.open(run_dir).compare_inputs(compose_stage(stage, overrides).values)
    states = {entry.input.option: entry.state for entry in compared}
    imports = {} if release == "0.5.0" else {"environment.agent (imports agent_client.py)": "same"}
    assert states == {"model.path": "same", "data.path": "same", "environment.agent": "changed"} | imports


@pytest.mark.parametrize("release", RELEASES[RELEASES.index("0.7.0") :])
def test_a_base_knows_its_adapters(stored):
    assert adapters_of(Path("runs/sft")) == [Path("runs", name).resolve() for name in ("rm", "rm_head")]


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.exhaustive_cases(*INTERMEDIATE)
def test_a_stored_adapter_is_merged(rlhf):
    rlhf("merge", "run_dir=runs/again")
    assert names_in(Path("runs/again")) >= names_in(Path("runs/merge"))
    card = Path("runs/again/model/README.md").read_text()
    assert "supervised fine-tuning, then reward modeling" in card
    assert f"rlhf-cli {__version__}," in card


@pytest.mark.parametrize("release", ["0.1.0"])
def test_stored_policies_are_evaluated_with_a_stored_adapter(stored, forked_rank):
    words = ["evaluate.policies=[runs/sft,runs/ppo,runs/raft]", "reward.sources=[{path:runs/rm}]", "run_dir=runs/new"]
    assert cli.main(["evaluate", *words, "data.path=prompts.jsonl", "data.limit=2", "generation.max_new_tokens=2"]) == 0
    assert read_manifest(Path("runs/new"))["metrics"]["policies"] == 3


@pytest.mark.parametrize(("release", "name"), runs("export"))
def test_a_stored_export_generates_the_responses_of_its_source(rlhf, name):
    rlhf("generate", f"model.path=runs/{name}", "run_dir=runs/again")
    expected = rows_of(Path("runs/generate/responses.jsonl"))
    generated = rows_of(Path("runs/again/responses.jsonl"))
    assert [row["response"] for row in generated] == [row["response"] for row in expected]


@pytest.mark.parametrize(("release", "name"), runs("distill"))
@pytest.mark.exhaustive
def test_a_new_run_starts_where_a_stored_distillation_ended(rlhf, name):
    rlhf(name, f"model.path=runs/{name}", "distill.num_iterations=1", "run_dir=runs/new")
    expected = api.metrics(f"runs/{name}")["eval_kl_per_token"]
    assert api.metrics("runs/new")["eval_kl_per_token_before"] == as_stored(expected)


@pytest.mark.parametrize(("release", "name"), runs("sft_images"))
@pytest.mark.exhaustive
def test_a_stored_adapter_for_images_keeps_its_loss_when_it_is_merged(rlhf, name):
    rlhf("merge", f"merge.adapter=runs/{name}", "run_dir=runs/merged")
    rlhf(name, "model.path=runs/merged", "train.max_steps=1", "run_dir=runs/new")
    assert read_metrics(Path("runs/new"))[0]["eval_loss"] == as_stored(api.metrics(f"runs/{name}")["eval_loss"])


# --- interrupted runs


@pytest.mark.parametrize(("release", "name"), runs("sft", "dolly", "solution", "rm", "dpo"))
@pytest.mark.exhaustive_cases("*-dolly")
def test_supervised_runs_resume_with_their_weights_and_their_optimizer(rlhf, release, name):
    run_dir = Path("runs", name)
    stored_metrics = read_metrics(run_dir)
    names = names_in(run_dir)
    expected = losses(run_dir)
    rewind(run_dir)

    output = rlhf(name)

    assert "resumed from step_00000002" in output
    is_parsed_differently = (release, name) == ("0.1.0", "dolly")
    assert bool(read_manifest(run_dir)["data_changes"]) == is_parsed_differently
    assert ("because a new run would fail" in output) == ((release, name) == ("0.1.0", "solution"))
    has_other_dropout_masks = name == "rm" and release in UNNUMBERED  # they padded their shared prompts
    assert (losses(run_dir) == as_stored(expected)) != (is_parsed_differently or has_other_dropout_masks)
    if release not in UNNUMBERED:
        assert_same_metrics(read_metrics(run_dir), stored_metrics)
    assert names_in(run_dir) >= names


@pytest.mark.parametrize(("release", "name"), runs("ppo", "grpo", "raft"))
@pytest.mark.exhaustive_cases("*-grpo")
def test_rl_runs_resume_on_the_same_prompts(rlhf, release, name):
    run_dir = Path("runs", name)
    names = names_in(run_dir)
    expected = read_metrics(run_dir)[-1]
    rewind(run_dir)

    output = rlhf(name)

    assert "resumed from" in output
    assert read_manifest(run_dir)["data_changes"] == []
    assert [line["step"] for line in read_metrics(run_dir)] == [0, 1, 2]
    assert read_metrics(run_dir)[-1]["num_tokens"] == expected["num_tokens"]
    # This is measured before the iteration's update, so it shows that the policy and its reference are restored.
    is_measured_alike = name == "ppo" or not is_before(release, "0.3.0")  # those estimated it on more responses
    for metric in expected.keys() & {"objective/kl", "raft/kl"} if is_measured_alike else ():
        assert read_metrics(run_dir)[-1][metric] == as_stored(expected[metric]), metric
    if not is_before(release, "0.9.0"):  # its scores are today's, so the update shows the optimizer's state
        assert_same_metrics(read_metrics(run_dir)[-1:], [expected])
    assert names_in(run_dir) >= names
    if (release, name) in (("0.1.0", "ppo"), ("0.7.0", "raft")):  # no old score is compared with a corrected one
        assert "reusing" not in output
        notices = read_manifest(run_dir)["alarms"]
        assert [notice["step"] for notice in notices if notice["name"] == "scoring_changed"] == [1]
        assert [line["step"] for line in read_metrics(run_dir) if "eval_reward" in line] == [0, 1, 2]
        assert "eval_reward_before" not in api.metrics(run_dir)


@pytest.mark.parametrize(("release", "name"), runs("ppo_evaluated", "raft_evaluated"))
@pytest.mark.exhaustive_cases("*-raft_evaluated")
def test_rl_runs_resume_with_their_evaluations_or_keep_their_best_weights(rlhf, release, name):
    """runs/NAME_half was interrupted after four evaluations; the other run was not interrupted."""
    whole = Path("runs", name)
    half = Path(f"runs/{name}_half")
    (checkpoint,) = half.glob("checkpoints/step_*")
    evaluations = saved_state(checkpoint)["history"]["evaluations"]
    assert len(evaluations) >= 4
    best_step = saved_state(checkpoint)["history"]["best_step"]
    best = load_file(half / f"checkpoints/best_{best_step:08d}/weights.safetensors")

    assert f"resumed from {checkpoint.name}" in rlhf(name, f"run_dir={half}")

    assert read_manifest(half)["data_changes"] == []
    if is_before(release, "0.9.0"):  # reward models scored differently
        kept = load_file((half / "earlier_best_policy" if best_step else Path("runs/sft/model")) / "model.safetensors")
        assert all(kept[name].equal(best[name]) for name in best)
        assert read_manifest(half)["selection"]["iteration"] >= evaluations[-1]["iteration"]
        return
    expected = read_metrics(whole)
    assert_same_metrics(read_metrics(half)[:6], expected[:6])  # later iterations amplify another CPU's rounding
    kept = saved_state(max(half.glob("checkpoints/step_*")))["history"]["evaluations"]
    assert [evaluation["iteration"] for evaluation in kept[:10]] == list(range(10))
    for found, stored in zip(kept, evaluations, strict=False):
        assert found["values"]["reward/model"] == stored["values"]["reward/model"]
    assert api.metrics(half)["eval_reward_before"] == as_stored(api.metrics(whole)["eval_reward_before"])
    assert names_in(half) >= names_in(whole)


@pytest.mark.parametrize(
    ("release", "name"), runs("kto", "distill", "sft_images", "grpo_images", "rm_head", "grpo_agent")
)
def test_runs_resume_with_the_stored_metrics(rlhf, name):
    run_dir = Path("runs", name)
    names = names_in(run_dir)
    expected = repeatable_metrics(run_dir)
    if name == "kto":  # the stored 0.162 treats the responses to one prompt as independent
        expected[-1]["eval_rewards/auc_stderr"] = 0.17815
    (checkpoint,) = run_dir.glob("checkpoints/step_*")
    rewind(run_dir)

    output = rlhf(name)

    assert f"resumed from {checkpoint.name}" in output
    assert read_manifest(run_dir)["data_changes"] == []
    assert_same_metrics(read_metrics(run_dir), expected)
    assert names_in(run_dir) >= names


@pytest.mark.parametrize(("release", "name"), runs("grpo_lag"))
def test_grpo_resumes_with_its_responses_in_flight_and_its_reward_convention(rlhf, release, name):
    run_dir = Path("runs", name)
    in_flight = json.loads((run_dir / "checkpoints/step_00000001/in_flight/responses.json").read_text())["responses"]
    # Since 0.9.0, `sampled` is an index into another file.
    begun = [row for row in in_flight if isinstance(row["sampled"], int) or row["sampled"]["token_ids"]]
    assert {"finished" in row for row in begun} == {True, False}
    expected = repeatable_metrics(run_dir)
    assert 0 < expected[-1]["rollout/lag"] < 1, "the fraction of tokens that were generated before the checkpoint"
    samples = run_dir / "samples/iteration_00000001.jsonl"
    stored = rows_of(samples)
    samples.unlink()
    rewind(run_dir)

    output = rlhf(name)

    assert "resumed from" in output
    assert episodes(rows_of(samples)) == episodes(stored)
    files = training_files(run_dir)
    assert [path.parent.name for path in files.values()] == [
        "samples" if release == "0.4.0" else "rollouts",
        "rollouts",
    ]
    assert episodes(rows_of(files[2])) == episodes(stored)
    assert_same_metrics(read_metrics(run_dir), expected)
    # Without the stored convention, the run would try strings first, and log that it changed to message lists.
    assert "needs the trl convention" not in rank_log(run_dir, 0).read_text()


@pytest.mark.parametrize(("release", "name"), runs("export"))
def test_an_interrupted_export_keeps_its_files(rlhf, name):
    run_dir = Path("runs", name)
    names = names_in(run_dir)
    update_manifest(run_dir, status="running", output=None, finished=None)

    assert "is already exported" in rlhf(name)

    assert read_manifest(run_dir)["status"] == "complete"
    assert names_in(run_dir) >= names


@pytest.mark.parametrize("release", ["0.1.0"])
def test_a_run_reports_the_corrected_data_once(rlhf):
    """Release 0.1.0 did not read Dolly's `context`."""
    run_dir = Path("runs/dolly")
    before = read_manifest(run_dir)["data"][0]["tokens"]
    rewind(run_dir)

    output = rlhf("dolly")

    after = read_manifest(run_dir)["data"][0]["tokens"]
    assert after > before
    assert f"dolly.jsonl: {before:,} -> {after:,} tokens" in output
    shutil.rmtree(run_dir / "logs")
    assert "->" not in rlhf("dolly", "train.max_steps=5").partition("rlhf sft")[0], "only the closing lines repeat it"
    assert len(read_manifest(run_dir)["data_changes"]) == 1


@pytest.mark.parametrize("release", ["0.10.0"])
def test_responses_in_flight_are_not_paired_with_other_prompts(rlhf):
    run_dir = Path("runs/grpo_lag")
    assert read_metrics(run_dir)[-1]["rollout/lag"] > 0
    rewind(run_dir)
    record = run_dir / "data.json"
    record.write_text(record.read_text().replace('"kept": 12', '"kept": 11'))

    assert "11 -> 12 rows" in rlhf("grpo_lag")

    assert read_metrics(run_dir)[-1]["rollout/lag"] == 0


@pytest.mark.parametrize("release", ["0.2.0"])
def test_raft_does_not_pair_stored_responses_with_other_prompts(rlhf):
    run_dir = Path("runs/raft")
    rewind(run_dir)
    # As if the same file now gave other prompts: the manifest has its digest, but the checkpoint has the old prompts'.
    Path("prompts.jsonl").write_text(Path("prompts.jsonl").read_text().replace('": "', '": "new '))
    (source,) = open_sources(SourceConfig(), "prompts.jsonl")
    update_manifest(run_dir, data=[read_manifest(run_dir)["data"][0] | {"digest": source.digest}])

    assert "prompts.jsonl: " in rlhf("raft").partition("parsed differently")[2]

    assert all(row["prompt"].startswith("new ") for row in rows_of(run_dir / "samples/iteration_02/generated.jsonl"))


@pytest.mark.parametrize("release", ["0.2.0", "0.4.0", "0.10.0"])
@pytest.mark.exhaustive_cases("0.4.0")
def test_an_edited_file_is_not_taken_for_a_corrected_parser(rlhf):
    rewind(Path("runs/dolly"))
    Path("dolly.jsonl").write_text(Path("dolly.jsonl").read_text().replace("cat", "dog"))
    assert re.search(r"dolly\.jsonl has changed|has changed since .* \(dolly\.jsonl\)", rlhf("dolly", exit_code=2))


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.exhaustive_cases(*INTERMEDIATE)
def test_score_computes_only_the_parts_again_that_are_scored_differently(rlhf, release):
    for part in Path("runs/score_half").glob(".*/*/part_*.jsonl"):
        part.write_text("".join(json.dumps(row | {"chosen_score": 99.0}) + "\n" for row in rows_of(part)))

    rlhf("score", "run_dir=runs/score_half")

    expected = [row["chosen_score"] for row in rows_of(Path("runs/score/scores.jsonl"))]
    found = rows_of(Path("runs/score_half/scores.jsonl"))
    num_kept = sum(row["chosen_score"] == 99 for row in found)
    assert (num_kept > 0) == (not is_before(release, "0.9.0"))
    expected[:num_kept] = [99] * num_kept
    assert [row["chosen_score"] for row in found] == as_stored(expected)
    assert found[-1].keys() >= rows_of(Path("runs/score/scores.jsonl"))[-1].keys()
    assert names_in(Path("runs/score_half")) >= names_in(Path("runs/score"))


@pytest.mark.parametrize(("release", "name"), runs("evaluate"))
def test_an_evaluation_reuses_its_responses(rlhf, release, name):
    run_dir = Path("runs", name)
    responses = {path: path.read_bytes() for path in run_dir.glob(".parts/*/written_*")}
    before = json.loads((run_dir / "evaluation.json").read_text())
    (run_dir / "responses.jsonl").unlink()
    for path in run_dir.glob(".parts/*/made.json") if is_before(release, "0.11.0") else ():  # they scored differently
        if isinstance(made := json.loads(path.read_text()), dict) and "by_source" in made:
            stale = {source: [99] * len(values) for source, values in made["by_source"].items()}
            path.write_text(json.dumps(made | {"by_source": stale}))

    rlhf(name)

    assert max(row["score"] for row in rows_of(run_dir / "responses.jsonl")) < 50
    if not is_before(release, "0.6.0"):  # earlier responses were stored by the paths of their inputs
        assert {path: path.read_bytes() for path in run_dir.glob(".parts/*/written_*")} == responses != {}
    after = json.loads((run_dir / "evaluation.json").read_text())
    assert after.keys() >= before.keys()
    assert after["policies"]["runs/raft"].keys() >= before["policies"]["runs/raft"].keys()


@pytest.mark.parametrize(("release", "name"), runs("generate"))
def test_a_stored_config_generates_the_same_responses(stored, forked_rank, name):
    assert cli.main([name, f"conf=runs/{name}", "run_dir=runs/again"]) == 0
    expected, found = (rows_of(Path("runs", run, "responses.jsonl")) for run in (name, "again"))
    assert [row["response"] for row in found] == [row["response"] for row in expected]
    assert names_in(Path("runs/again")) >= names_in(Path("runs", name))


@pytest.mark.parametrize("release", RELEASES[RELEASES.index("0.11.0") :])
def test_an_annotation_resumes_with_its_judgement_and_its_draft(stored):
    run_dir = Path("runs/annotate_half")
    stage, *words = ANNOTATE.split()
    composed = compose_stage(stage, words)
    assert accepted_plan(run_dir, composed.values, "auto").state == "unfinished"
    state = Desk(Study(run_dir, composed.config.annotate), run_dir, print).state("me")
    assert (state["judged"], state["showing"]["notes"]) == (1, DRAFT | {"flags": []})


# --- tools and judges


def episodes(rows: list[dict]) -> list[tuple]:
    """Prompts, responses and endings. Later releases may add columns."""
    return [(row["prompt"], row["response"], row["ending"]) for row in rows]


@pytest.mark.parametrize(("release", "name"), runs("grpo_tools"))
def test_grpo_with_tools_resumes_with_the_same_episodes(rlhf, name):
    run_dir = Path("runs", name)
    names = names_in(run_dir)
    expected = read_metrics(run_dir)[-1]
    assert expected["tools/add/calls"] > 0
    samples = run_dir / "samples/iteration_00000001.jsonl"
    stored = rows_of(samples)
    samples.unlink()
    rewind(run_dir)

    assert "resumed from" in rlhf(name)

    assert read_manifest(run_dir)["data_changes"] == []
    assert episodes(rows_of(samples)) == episodes(stored)
    found = read_metrics(run_dir)[-1]
    for metric in expected:
        if metric.startswith(("tools/", "text/", "reward/", "objective/")):
            assert found[metric] == as_stored(expected[metric]), metric
    assert names_in(run_dir) >= names


@pytest.mark.parametrize(("release", "name"), runs("raft_environment"))
def test_raft_with_an_environment_resumes_within_an_iteration(rlhf, name):
    """runs/raft_half was stopped between two optimizer steps of its last iteration; the other run was not stopped."""
    whole = Path("runs", name)
    half = Path("runs/raft_half")
    samples = half / "samples/iteration_02/generated.jsonl"
    stored = samples.read_bytes()
    assert all(" From " in row["prompt"] for row in rows_of(samples)), "the observation of `reset`"
    assert "length" in {row["ending"] for row in rows_of(samples)} != {"length"}

    output = rlhf(name, f"run_dir={half}")

    assert "reusing the 32 responses" in output
    assert samples.read_bytes() == stored
    assert read_manifest(half)["data_changes"] == []
    expected, found = (read_metrics(run_dir)[-1] for run_dir in (whole, half))
    for metric in expected:
        if metric.startswith(("tools/", "text/", "raft/", "loss")):
            assert found[metric] == as_stored(expected[metric]), metric
    weights = [load_file(run_dir / "model/model.safetensors") for run_dir in (whole, half)]
    torch.testing.assert_close(*weights, rtol=0, atol=2e-5)


@pytest.mark.parametrize(("release", "name"), runs("grpo_judge"))
def test_grpo_keeps_its_stored_verdicts_and_asks_new_questions(questions, rlhf, release, name):
    run_dir = Path("runs", name)
    expected = read_metrics(run_dir)[-1]
    assert expected["reward_stats/judge/requests"] > 0
    stored = rows_of(run_dir / "verdicts.jsonl")
    rewind(run_dir)

    assert "resumed from" in rlhf(name)

    found = rows_of(run_dir / "verdicts.jsonl")
    assert found[: len(stored)] == stored
    assert len(found) - len(stored) == len(questions)
    assert bool(questions) == is_before(release, "0.11.0"), "those asked in other words"
    assert 0 <= read_metrics(run_dir)[-1]["reward/judge"] <= 1


@pytest.mark.parametrize(("release", "name"), runs("evaluate_judge"))
def test_a_finished_evaluation_stays_as_it_is(questions, rlhf, name):
    files = [Path("runs", name, file) for file in ("evaluation.json", "verdicts.jsonl")]
    stored = [file.read_bytes() for file in files]

    rlhf(name)

    assert questions == []
    assert [file.read_bytes() for file in files] == stored


@pytest.mark.parametrize(("release", "name"), runs("evaluate_judge"))
def test_an_evaluation_reuses_its_episodes_and_keeps_its_verdicts(questions, rlhf, release, name):
    run_dir = Path("runs", name)
    before = json.loads((run_dir / "evaluation.json").read_text())
    responses = rows_of(run_dir / "responses.jsonl")
    assert "length" in {row["ending"] for row in responses} != {"length"}
    (run_dir / "responses.jsonl").unlink()
    stored = rows_of(run_dir / "verdicts.jsonl")

    rlhf(name)

    found = rows_of(run_dir / "verdicts.jsonl")
    assert (found[: len(stored)], len(found) - len(stored)) == (stored, len(questions))
    if is_before(release, "0.6.0"):  # its episodes are generated again
        return
    assert episodes(rows_of(run_dir / "responses.jsonl")) == episodes(responses)
    after = json.loads((run_dir / "evaluation.json").read_text())
    assert after["judge"]["questions"] == before["judge"]["questions"]
    for policy, results in before["policies"].items():
        assert {measure: after["policies"][policy][measure] for measure in results} == pytest.approx(results)
