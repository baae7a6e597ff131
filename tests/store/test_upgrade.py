"""An upgrade alone never replaces, outdates or rejects a run, and only a resume writes today's form."""

import json
import shutil
from dataclasses import asdict
from pathlib import Path

import pytest
import yaml

from rlhf_cli import __version__, cli
from rlhf_cli.common.files import write_json, write_rows
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.errors import ConfigError
from rlhf_cli.launch.job import plan_for
from rlhf_cli.options.automatic import optimization, rewards
from rlhf_cli.options.schema import AlarmConfig, RewardSourceConfig, to_dict
from rlhf_cli.options.schema.removed import REMOVED_OPTIONS, REMOVED_VALUES
from rlhf_cli.options.schema.source_types import GRADING, regraded_types
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.reward.shaping import Tier
from rlhf_cli.runs.directory import acquire, freeze
from rlhf_cli.runs.manifest import begin
from rlhf_cli.runs.plan import Step
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.stages.ppo.state import PpoState
from rlhf_cli.store.manifest import read_manifest, update_manifest
from rlhf_cli.store.policies import with_sweep_runs
from rlhf_cli.store.run_files import read_choices
from rlhf_cli.store.upgrade import MANIFEST_VERSION, RENAMED_METRICS, upgrade_loop_state
from rlhf_cli.training.run.data.record import read_record
from tests.releases import RELEASES, read_json, rewind, unpack
from tests.support.stored_runs import take_directory

INPUTS = ["model.path=org/model", "data.path=rows.jsonl", "run_dir=run"]
LEARNED = "reward.sources=[{path: org/rm}]"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def files_below(folder):
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def step_of(stage, *words):
    composed = compose_stage(stage, list(words))
    assert composed.problems + composed.unmet == []
    return plan_for(composed).step


def start(stage, *words):
    composed = compose_stage(stage, [*INPUTS, *words])
    take_directory(Path("run"), "new", composed.values, composed.origin).close()
    Path("run/checkpoints/step_00000001").mkdir(parents=True)


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.exhaustive_cases(*RELEASES[1:-1])
def test_every_archived_run_stays_and_is_only_read(release, tmp_path, capsys):
    unpack(release, tmp_path)
    commands = read_json(release, "commands.json")
    has_result = {name: StoredRun.open(Path("runs", name)).has_result for name in commands}
    for name in commands:
        if not has_result[name]:  # its weights are not in the archive
            rewind(Path("runs", name))
    before = files_below("runs")

    for name, (stage, *words) in commands.items():
        expected = Step.REUSE if has_result[name] and stage != "export" else Step.RESUME
        assert [step_of(stage, *words), step_of(stage, *words, "resume=redo")] == [expected] * 2, name
    assert cli.main(["status", "runs"]) == 0

    shown = capsys.readouterr().out
    assert [name for name in commands if name not in shown] == []
    assert "outdated" not in shown
    assert files_below("runs") == before


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("name", ["rm", "ppo"])
@pytest.mark.exhaustive_cases(*(f"rm-{release}" for release in RELEASES[1:-1]))
def test_a_resume_writes_what_was_read_and_keeps_the_originals(release, name, tmp_path):
    unpack(release, tmp_path)
    run_dir = Path("runs", name)
    rewind(run_dir)
    stored = {path.name: path.read_bytes() for path in run_dir.iterdir() if path.is_file()}
    run = StoredRun.open(run_dir)
    read = (run.config, run.manifest | {"schema_version": MANIFEST_VERSION}, read_choices(run_dir))

    for _ in range(2):
        acquire(StoredRun.open(run_dir), run.config, is_new=False).close()

    again = StoredRun.open(run_dir)
    assert (again.config, again.manifest, read_choices(run_dir)) == read
    assert yaml.safe_load((run_dir / "config.yaml").read_text()) == run.config
    originals = {path.name: path.read_bytes() for path in run_dir.glob(".before_upgrade/*/*")}
    assert originals.items() <= stored.items()
    is_current = json.loads(stored["manifest.json"])["schema_version"] == MANIFEST_VERSION
    assert originals.keys() >= (set() if is_current else {"config.yaml", "manifest.json", "metrics.jsonl"})
    stage, *words = read_json(release, "commands.json")[name]
    assert step_of(stage, *words, "resume=redo") is Step.RESUME


@pytest.mark.parametrize(
    ("release", "name", "cell_types", "is_changed"),
    [
        ("0.10.0", "ppo", {"target": "numbers"}, True),
        ("0.10.0", "ppo", {}, False),
        ("0.10.0", "sft", {"target": "numbers"}, False),  # it has no code
        ("0.2.0", "ppo", {"target": "numbers"}, False),  # it keeps getting text
        ("0.11.0", "ppo", {"target": "numbers"}, False),
    ],
)
def test_cells_that_were_both_text_and_values_are_changed_data(release, name, cell_types, is_changed, tmp_path):
    unpack(release, tmp_path)
    run_dir = Path("runs", name)
    update_manifest(run_dir, data=[read_manifest(run_dir)["data"][0] | {"cell_types": cell_types}])
    assert read_manifest(run_dir)["data_changes"] == []
    rewind(run_dir)
    stage, *words = read_json(release, "commands.json")[name]
    assert step_of(stage, *words) is (Step.REFUSE if is_changed else Step.RESUME)
    assert step_of(stage, *words, "resume=edited") is Step.RESUME
    for _ in range(2):
        run = StoredRun.open(run_dir)
        acquire(run, run.config, is_new=False).close()
    assert len(read_manifest(run_dir)["data_changes"]) == is_changed
    assert step_of(stage, *words) is Step.RESUME


def test_an_unfinished_score_run_stops_before_its_code_gets_other_cells(tmp_path):
    unpack("0.10.0", tmp_path)
    run_dir = Path("runs/score_half")
    words = [*read_json("0.10.0", "commands.json")["score"], f"run_dir={run_dir}"]
    assert step_of(*words) is Step.RESUME
    update_manifest(run_dir, data=[read_manifest(run_dir)["data"][0] | {"cell_types": {"target": "numbers"}}])
    assert step_of(*words) is Step.REFUSE
    assert step_of(*words, "resume=edited") is Step.RESUME


@pytest.mark.parametrize(("stored", "expected"), [({}, [("length_drop", 2)]), ({"alarms": []}, [])])
def test_alarms_that_only_the_metrics_have_are_notices(stored, expected, tmp_path):
    write_json(tmp_path / "manifest.json", {"schema_version": 2, "stage": "ppo", "status": "complete"} | stored)
    lines = [{"step": step, "alarm/length_drop": float(step >= 2), "alarm/truncated": 0.0} for step in (1, 2, 3)]
    write_rows(tmp_path / "metrics.jsonl", lines)
    assert [(notice["name"], notice["step"]) for notice in read_manifest(tmp_path)["alarms"]] == expected


@pytest.mark.parametrize("stored", [{}, {"alarms": [{"name": "distinct_2_drop", "step": 1, "message": "alike"}]}])
def test_a_sweep_tells_the_collapse_that_a_removed_alarm_has_found(stored, tmp_path):
    (tmp_path / "a").mkdir()
    write_json(tmp_path / "a/manifest.json", {"schema_version": 2, "stage": "ppo", "status": "complete"} | stored)
    write_rows(tmp_path / "a/metrics.jsonl", [{"step": 1, "alarm/distinct_2_drop": 1.0}])
    write_rows(tmp_path / "sweep.jsonl", [{"run_dir": "a"}])
    _, (note,) = with_sweep_runs(["start", str(tmp_path)])
    assert "has collapsed" in note


def test_a_resume_gives_a_run_without_data_json_the_record_of_both_datasets(tmp_path):
    unpack("0.2.0", tmp_path)
    run = StoredRun.open(Path("runs/ppo"))
    (state,) = run.path.glob("checkpoints/step_*/loop_state.json")
    write_json(state, {"loop": {"data_digest": "a" * 32 + "b" * 32}})
    acquire(run, run.config, is_new=False).close()
    assert read_record(run.path, "data") == ("a" * 32, None, "a" * 32, None, run.manifest["data"], {})
    assert read_record(run.path, "ptx") == ("b" * 32, None, "b" * 32, None, [], {})


@pytest.mark.parametrize("stage", ["ppo", "grpo"])
def test_a_changed_rule_is_no_conflict_but_a_changed_input_of_it_is(stage, monkeypatch):
    start(stage, LEARNED)
    monkeypatch.setattr(rewards, "learned_types", lambda inputs: set())
    assert step_of(stage, *INPUTS, LEARNED, "resume=redo") is Step.RESUME
    assert step_of(stage, *INPUTS, LEARNED, "resume=redo", "reward.normalize=true") is Step.REDO


@pytest.mark.parametrize(("resume", "otherwise"), [("auto", Step.REFUSE), ("redo", Step.REDO)])
def test_a_changed_default_of_an_entry_is_no_conflict_but_an_omitted_option_is(resume, otherwise, monkeypatch):
    start("ppo", "reward.sources=[{path: org/rm, max_length: 64}]")
    monkeypatch.setattr(RewardSourceConfig, "type_defaults", staticmethod(lambda values: {"sees": "response"}))
    words = [*INPUTS, f"resume={resume}"]
    assert step_of("ppo", *words, "reward.sources=[{path: org/rm, max_length: 64}]") is Step.RESUME
    assert step_of("ppo", *words, LEARNED) is otherwise


def test_an_option_that_an_archived_run_had_set_in_an_entry_may_not_be_omitted(tmp_path):
    unpack("0.10.0", tmp_path)
    stage, *words = read_json("0.10.0", "commands.json")["grpo_judge"]
    rewind(Path("runs/grpo_judge"))
    assert step_of(stage, *(word.replace(",temperature:0", "") for word in words), "resume=redo") is Step.REDO


@pytest.mark.parametrize("name", ["sft", "rm", "ppo", "raft"])
def test_a_copy_of_the_last_releases_config_needs_no_edit(name, tmp_path):
    unpack(RELEASES[-1], tmp_path)
    shutil.copy(f"runs/{name}/config.yaml", "copy.yaml")
    assert step_of(name, "conf=copy.yaml", "run_dir=again") is Step.START


@pytest.mark.parametrize(("key", "value"), [*((key, "1") for key in REMOVED_OPTIONS), *REMOVED_VALUES])
def test_a_removed_option_or_value_gets_one_error_with_its_step(key, value):
    stage = next((stage for stage in ("rm", "raft") if key.startswith(f"{stage}.")), "ppo")
    step = REMOVED_OPTIONS[key].step if key in REMOVED_OPTIONS else REMOVED_VALUES[key, value]
    Path("own.yaml").write_text(f"{key}: {value}")
    for word in (f"{key}={value}", "conf=own.yaml"):
        (problem,) = compose_stage(stage, [*INPUTS, word]).problems
        assert (problem.key, step in problem.message) == (key, True)


@pytest.mark.parametrize("release", ["0.1.0", "0.10.0"])
def test_stored_metrics_get_todays_names(release, tmp_path):
    unpack(release, tmp_path)
    for name, renamed in (("ppo", ["episode", "lr"]), ("raft", ["raft/length"]), ("sft", ["tokens"])):
        stored = [json.loads(line) for line in Path("runs", name, "metrics.jsonl").read_text().splitlines()]
        lines = read_metrics(Path("runs", name))
        assert not RENAMED_METRICS.keys() & {key for line in lines for key in line}
        for old in renamed:
            expected = [line[old] for line in stored if old in line]
            assert [
                line[RENAMED_METRICS[old]] for line, was in zip(lines, stored, strict=True) if old in was
            ] == expected
            assert expected


@pytest.mark.parametrize(
    ("release", "regraded"), [("0.7.0", ["function", "model"]), ("0.8.0", ["model"]), ("0.9.0", []), ("0.10.0", [])]
)
def test_a_manifest_and_its_checkpoint_agree_on_the_versions_of_the_scores(release, regraded, tmp_path):
    unpack(release, tmp_path)
    (path,) = Path("runs/ppo").glob("checkpoints/step_*/loop_state.json")
    grading = upgrade_loop_state(json.loads(path.read_text())["loop"])["grading"]
    assert grading == read_manifest(Path("runs/ppo"))["grading"]
    assert grading.keys() == GRADING.keys()
    assert regraded_types(grading, ["model", "function", "math"]) == sorted([*regraded, "math"])


@pytest.mark.parametrize(
    ("version", "code", "today"),
    [
        (2, "eval_leakage", "inherited_leakage"),
        (3, "eval_leakage", "inherited_leakage"),
        (2, "engine", "failed_result"),
    ],
)
def test_a_stored_notice_gets_todays_code_in_the_manifest_and_in_a_checkpoint(version, code, today, tmp_path):
    notice = {"name": code, "step": 0, "message": "text"}
    leaks = [{"run_dir": "sft", "rows": 7 if code == "eval_leakage" else 0}]
    write_json(tmp_path / "manifest.json", {"schema_version": version, "alarms": [notice], "eval_rows_seen": leaks})
    assert read_manifest(tmp_path)["alarms"] == [notice | {"name": today}]
    assert upgrade_loop_state({"step": 1, "alarms": [[code, 0, "text"]]})["alarms"] == [[today, 0, "text"]]


def test_a_stored_loop_state_fills_the_history_and_keeps_its_grading(tmp_path):
    unpack("0.11.0", tmp_path)
    (path,) = Path("runs/ppo").glob("checkpoints/step_*/loop_state.json")
    stored = json.loads(path.read_text())["loop"] | {"sound_step": 3, "grading": {"math": 9}}
    upgraded = upgrade_loop_state(stored)
    today = asdict(PpoState(""))
    assert upgraded.keys() - {"alarms"} == today.keys()
    assert upgraded["history"].keys() == today["history"].keys()
    assert (upgraded["history"]["eligible_step"], upgraded["grading"]) == (3, {"math": 9})
    assert upgraded["history"]["watched"] == stored["watched"] != []
    assert upgrade_loop_state(upgraded) == upgraded


def test_the_first_loop_state_gets_the_tiers_of_its_crashes():
    evaluation = {"iteration": 0, "values": {"reward": [1.0, 0.0], "kl": [0.0, 0.0]}, "crashed": [1]}
    (upgraded,) = upgrade_loop_state({"iteration": 1, "evaluations": [evaluation]})["history"]["evaluations"]
    assert upgraded["tiers"] == {"reward": [Tier.ORDINARY, Tier.CRASHED]}


@pytest.mark.parametrize(
    ("version", "phrase", "is_kept"), [(5, "我 们 可 以", False), (5, "a b", True), (6, "我们", True)]
)
def test_phrases_that_were_counted_by_characters_are_measured_again(version, phrase, is_kept):
    state = upgrade_loop_state({"version": version, "iteration": 1, "eval_baseline": {"phrases": {phrase: 1.0}}})
    assert bool(state["history"]["eval_baseline"]) is is_kept


@pytest.mark.parametrize(("has_checkpoint", "release"), [(True, "0.3.0"), (False, __version__)])
def test_a_run_keeps_the_release_that_started_it_unless_it_starts_over(has_checkpoint, release, tmp_path):
    write_json(tmp_path / "manifest.json", {"schema_version": 2, "versions": {"rlhf-cli": "0.1.0"}})
    write_json(tmp_path / "choices.json", {})
    if has_checkpoint:
        (tmp_path / "checkpoints/step_00000001").mkdir(parents=True)
    assert [begin(tmp_path, {"stage": "rm", "train": {}}, 1)["started_by"] for _ in range(2)] == [release] * 2


def test_an_option_may_be_missing_only_from_the_config_of_an_older_run(tmp_path):
    values = compose_stage("sft", ["conf=quickstart"]).values
    begin(tmp_path, values, 1)
    del values["lora"]["factored_experts"]
    freeze(tmp_path, values)
    with pytest.raises(ConfigError, match=r"lora\.factored_experts"):
        StoredRun.open(tmp_path).located_config()
    update_manifest(tmp_path, dated_options=[])
    assert StoredRun.open(tmp_path).config["lora"]["factored_experts"] is False


def limits_after_upgrade(run_dir, stored, given, parent=None):
    config = {"stage": "ppo", "ppo": {"alarms": stored, "continue_from": parent}}
    Path(run_dir).mkdir()
    Path(run_dir, "config.yaml").write_text(yaml.safe_dump(config))
    write_json(Path(run_dir, "manifest.json"), {"schema_version": 2, "stage": "ppo", "started_by": "0.5.0"})
    if given is not None:
        write_json(Path(run_dir, "choices.json"), {"given": [f"ppo.alarms.{name}" for name in given]})
    limits = StoredRun.open(Path(run_dir)).config["ppo"]["alarms"]
    return {name: value for name, value in limits.items() if value != to_dict(AlarmConfig())[name]}


@pytest.mark.parametrize(
    ("stored", "given", "kept"),
    [
        ({"kl_budget": 25.0, "reward_gain": 2.0, "separator_drop": 0.5, "ended_drop": 0.5, "blank_rise": 0.0}, [], {}),
        ({"kl_budget": "auto", "overlap_rise": "auto", "distinct_2_drop": "auto", "length_drift": 0.0}, None, {}),
        ({"blank_rise": 0.2, "ended_drop": 0.5}, ["blank_rise"], {"blank_rise": 0.2}),
        ({"kl_budget": 5.0}, [], {"kl_budget": 5}),  # of a recipe
        ({"kl_budget": 25.0}, None, {"kl_budget": 25}),  # its command may have set that
        ({"kl_budget": "auto", "reward_gain": 0.0}, ["reward_gain"], {"kl_budget": None}),
    ],
)
def test_only_the_limits_that_the_user_has_set_stay(stored, given, kept):
    assert limits_after_upgrade("run", stored | {"truncated": "auto"}, given) == kept


@pytest.mark.parametrize(("given", "kept"), [([], {}), (["kl_budget"], {"kl_budget": 25})])
def test_a_branch_keeps_a_limit_that_was_set_for_an_ancestor(given, kept):
    stored = {"kl_budget": 25.0, "truncated": "auto"}
    limits_after_upgrade("first", stored, given)
    limits_after_upgrade("second", stored, [], "first")
    assert limits_after_upgrade("third", stored, [], "second") == kept


def test_a_typed_rate_stays_that_of_the_critic(tmp_path):
    unpack("0.6.0", tmp_path)
    assert read_manifest(Path("runs/ppo_evaluated_half"))["derived"]["ppo.critic_lr"] == 0.01


def test_a_resume_does_not_hide_an_omitted_option_of_an_entry_from_redo():
    Path("own.yaml").write_text("reward: {sources: [{path: org/rm}]}")
    start("ppo", "conf=own.yaml", "reward.sources.0.weight=0.5")
    resumed = compose_stage("ppo", ["run_dir=run"])
    take_directory(Path("run"), "unfinished", resumed.values, resumed.origin).close()
    assert step_of("ppo", *INPUTS, "conf=own.yaml", "resume=redo") is Step.REDO


@pytest.mark.parametrize("word", ["reward.sources.0.timeout=5", "ppo.kl_samples=8"])
def test_a_change_that_affects_no_result_lets_no_changed_rule_reach_a_run(word, monkeypatch):
    judge = "reward.sources=[{type: judge, url: 'http://localhost/v1', model: m}]"
    words = [judge, "ppo.kl_coef=0"]
    start("ppo", *words)
    monkeypatch.setattr(optimization, "STEPS_PER_EPOCH", 2)
    assert step_of("ppo", *INPUTS, *words, word, "resume=redo") is Step.RESUME


@pytest.mark.parametrize("resume", ["auto", "redo"])
def test_a_changed_rule_does_not_reach_a_run_that_repeats_another(resume, monkeypatch):
    start("ppo", LEARNED)
    Path("run").rename("first")
    words = ["conf=first/config.yaml", "ppo.kl_coef=0.1"]
    start("ppo", *words)
    monkeypatch.setattr(optimization, "STEPS_PER_EPOCH", 2)
    assert step_of("ppo", *INPUTS, *words, f"resume={resume}") is Step.RESUME
    assert step_of("ppo", *INPUTS, words[0], "ppo.kl_coef=0.2", "resume=redo") is Step.REDO


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.exhaustive_cases(*RELEASES[1:-1])
def test_a_stored_function_resumes_with_todays_deadline(release, tmp_path):
    unpack(release, tmp_path)
    timeouts = []
    for name, (stage, *words) in read_json(release, "commands.json").items():
        if any("function" in word for word in words):
            rewind(Path("runs", name))
            sources = plan_for(compose_stage(stage, words)).command.config.reward.sources
            timeouts += [source.timeout for source in sources if source.type == "function"]
    assert set(timeouts) == {1800}
