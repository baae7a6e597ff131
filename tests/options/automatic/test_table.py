"""What holds for every rule of the table, shown with invented facts. test_runs.py trains."""

import copy
import dataclasses
import itertools
from fnmatch import fnmatch
from functools import cache

import pytest

from rlhf_cli.common.files import write_json
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.recipes import default_values
from rlhf_cli.distributed.checkpoint import LOOP_STATE
from rlhf_cli.options.automatic import table
from rlhf_cli.options.automatic.block import TUNED_OPTIONS, format_block, printed, shown_values
from rlhf_cli.options.automatic.facts import CRITIC, REWARD_STD, TRIALS, WIDTH
from rlhf_cli.options.automatic.models import MEMORY_OPTIONS, CriticStart
from rlhf_cli.options.automatic.resolver import Parent, Record, Resolver
from rlhf_cli.options.automatic.rule import ChosenValues, Inputs, Phase, UndeclaredRead
from rlhf_cli.options.automatic.table import MODES, RULES, stages_of
from rlhf_cli.options.schema import STAGES, RlConfig, StageInfo, SupervisedConfig, flatten, to_dict
from rlhf_cli.options.schema.edits import frozen, option_in, with_options, with_values
from rlhf_cli.training.run.automatic import read_history
from tests.support.automatic import command_for, invented_facts, resolved, rule_id

SOURCES = "reward.sources=[{path:org/rm},{type:math}]"
PLANTED = "an earlier reason"
each_rule = pytest.mark.parametrize("rule", RULES, ids=rule_id)
each_run_rule = pytest.mark.parametrize("rule", [r for r in RULES if r.phase is not Phase.CONFIG], ids=rule_id)


@cache
def composed_for(stage, *words):
    return compose_stage(stage, [*([SOURCES] if stage in ("ppo", "grpo", "raft") else []), *words])


def run_for(rule, **history):
    composed = composed_for(*command_for(rule))
    return resolved(composed.config, composed=composed.origin.chosen.lines, **history)


def planted_record(rule):
    record = run_for(rule).record
    record.lines[rule.name] = record.lines[rule.name]._replace(reason=PLANTED)
    return Record.of(record.manifest_entries)


def test_the_table_is_in_the_order_of_the_phases():
    positions = [list(Phase).index(rule.phase) for rule in RULES]
    assert positions == sorted(positions)


@pytest.mark.parametrize("stage", STAGES.values(), ids=STAGES)
def test_a_rule_is_replaced_only_by_that_of_a_subclass(stage):
    matching = [rule for rule in RULES if issubclass(stage.config, rule.config)]
    for earlier, later in itertools.combinations(matching, 2):
        if earlier.name == later.name:
            assert later.config is not earlier.config
            assert issubclass(later.config, earlier.config)
            assert later.phase is earlier.phase


@pytest.mark.parametrize("stage", STAGES.values(), ids=STAGES)
def test_a_subclass_inherits_the_rules_of_its_parent(stage, monkeypatch):
    monkeypatch.setitem(STAGES, "new", StageInfo("new", type("NewConfig", (stage.config,), {}), ""))
    assert table.rules_of("new") == table.rules_of(stage.stage)


@pytest.mark.parametrize("loop", [SupervisedConfig, RlConfig])
def test_every_stage_of_a_training_loop_has_a_rule_for_its_rate(loop, monkeypatch):
    monkeypatch.setitem(STAGES, "new", StageInfo("new", loop, ""))
    assert [rule.name for rule in table.rules_of("new") if "optim.lr" in rule.options] == ["rate"]


@pytest.mark.parametrize("stage", [stage for stage in STAGES.values() if stage.trains], ids=lambda stage: stage.name)
def test_every_auto_has_a_rule_or_is_a_mode(stage):
    defaults = dict(flatten(to_dict(stage.config()))) | default_values(stage)
    automatic = {key for key, value in defaults.items() if value in ("auto", "measured")}
    patterns = [*" ".join(MODES.values()).split(), *(f"{key}*" for key in MEMORY_OPTIONS)]
    ruled = {key for rule in table.rules_of(stage.stage) for key in rule.options}
    assert [key for key in automatic - ruled if not any(fnmatch(key, pattern) for pattern in patterns)] == []


@each_rule
def test_a_rule_names_only_options_that_exist(rule):
    known = {f"{key}." for stage in STAGES.values() for key in stage.options}
    assert [key for key in rule.dependencies if not any(name.startswith(f"{key}.") for name in known)] == []
    assert all(rule.options.keys() <= set(STAGES[stage].options) for stage in stages_of(rule))


@each_rule
def test_reading_an_undeclared_option_fails(rule, monkeypatch):
    command = command_for(rule)
    inputs = Inputs(rule, composed_for(*command).config, {}, lambda key: True)
    for read in inputs.__getitem__, inputs.is_unset:
        with pytest.raises(UndeclaredRead, match=r"train\.seed"):
            read("train.seed")
    monkeypatch.setattr(
        table, "RULES", [dataclasses.replace(each, reads=()) if each is rule else each for each in RULES]
    )
    with pytest.raises(UndeclaredRead, match=rule.name):
        resolved(composed_for.__wrapped__(*command).config)


@each_run_rule
def test_a_resumed_run_keeps_its_stored_values(rule):
    record = planted_record(rule)
    planted = {key: 200 if isinstance(value, int | float) else value for key, value in record.values_of(rule).items()}
    if rule.stored_in:
        record.values[rule.stored_in] |= planted
    line = run_for(rule, resumed=record).record.lines[rule.name]
    assert (line.reason == PLANTED) == bool(rule.stored_in) == bool(planted)
    assert line.values.items() >= planted.items()


@each_run_rule
def test_a_branch_chooses_again_if_anything_that_it_reads_has_changed(rule):
    values = composed_for(*command_for(rule)).values
    record = planted_record(rule)

    def keeps(changes, changed_files=()):
        theirs = copy.deepcopy(record)
        for stored in theirs.values.values():  # the parent has set what it changes
            for key in changes.keys() - rule.options.keys():
                stored.pop(key, None)
        parent = Parent(with_options(values, changes), theirs, list(changed_files))
        return run_for(rule, parent=parent).record.lines[rule.name].reason == PLANTED

    seed = {"train.seed": 7} if "train" in values else {}
    assert keeps(seed | {"logging.verbose": True}) == bool(rule.stored_in)
    for key in (key for key in rule.dependencies if key.partition(".")[0] in values):
        other = [] if key == "reward.sources" else 77
        assert not keeps({key: {"limit": 3} if isinstance(option_in(values, key), dict) else other}), key
        assert not keeps({}, [key]), key


@pytest.mark.parametrize("rule", [rule for rule in RULES if rule.stored_in and len(rule.options) > 1], ids=rule_id)
def test_an_option_that_an_earlier_release_did_not_store_is_chosen(rule):
    """A DPO run with optim.lr=0 stored only dpo.sft_coef."""
    started = run_for(rule)
    for key in started.record.values_of(rule):
        record = Record.of(started.record.values)
        del record.values[rule.stored_in][key]
        assert to_dict(run_for(rule, resumed=record).config) == to_dict(started.config)


def test_choosing_a_missing_option_keeps_the_stored_one_of_the_same_rule():
    requested = composed_for("dpo").config
    config = resolved(requested, resumed=Record.of({"derived": {"dpo.sft_coef": 0.25}})).config
    assert (config.dpo.sft_coef, config.optim.lr) == (0.25, resolved(requested).config.optim.lr)


def test_the_rates_in_an_earlier_releases_checkpoint_are_kept(tmp_path):
    write_json(tmp_path / "checkpoints/step_00000001" / LOOP_STATE, {"loop": {"lr": 0.25, "critic_lr": 0.5}})
    write_json(tmp_path / "manifest.json", {"schema_version": 2, "started_by": "0.6.0"})
    requested = composed_for("ppo", "optim.lr=auto").config
    config = resolved(requested, **read_history(requested, None, tmp_path)).config
    assert (config.optim.lr, config.ppo.critic_lr) == (0.25, 0.5)


def test_a_dry_run_names_what_is_measured_later():
    composed = composed_for("ppo")
    resolver = Resolver(composed.config, composed.origin.chosen.lines)
    facts = {fact: supply for fact, supply in invented_facts().items() if fact not in (TRIALS, REWARD_STD)}
    for phase in (Phase.START, Phase.DATA, Phase.PLAN):
        resolver.resolve(phase, facts)
    shown = shown_values(resolver.block())
    later = {key for key, value in shown.items() if value is ...}
    assert later == {"generation.max_new_tokens", "ppo.missing_eos", "ppo.kl_coef"}
    assert "reward.normalize" not in shown, "together with it, the coefficient would be on another scale"
    assert ... not in shown_values(resolver.record.lines).values()


def test_the_coefficient_and_the_weights_follow_the_first_rewards():
    composed = composed_for("ppo")
    run = resolved(composed.config, {REWARD_STD: 4.0}, composed=composed.origin.chosen.lines)
    assert (shown_values(run.block())["ppo.kl_coef"], run.config.ppo.kl_coef) == (0.2, 0.05)
    assert run.block()["effective weights"].reason.endswith("model 0.25, math 0.25")


def test_options_stay_on_one_line_and_reasons_wrap():
    options = {"ppo.kl_coef": 0.04, "ppo.kl_in": "loss", "reward.normalize": True}
    rows = format_block(
        "title", {"a": ChosenValues(options, "word " * 12), "b": ChosenValues({"optim.lr": 1 / 3e5}, "why")}
    ).split("\n")
    assert rows[1] == "  ppo.kl_coef=0.04 ppo.kl_in=loss reward.normalize=true"
    assert rows[4].split() == ["optim.lr=3.33333e-06", "why"]
    assert max(map(len, rows)) <= 80


def test_a_frozen_config_rejects_assignments():
    config = compose_stage("ppo", []).config
    with pytest.raises(dataclasses.FrozenInstanceError):
        frozen(config).ppo.alarms.window = 3
    config.ppo.alarms.window = 3
    assert frozen(config) == config


def test_a_run_prints_its_memory_plan_and_whole_lines():
    lines = {
        "grpo_penalty": ChosenValues({"ppo.kl_coef": 0.04, "ppo.kl_estimator": "k3"}, ""),
        "dtype": ChosenValues({"model.dtype": "bf16"}, ""),
        "memory plan": ChosenValues({"deepspeed": "zero3"}, ""),
    }
    assert printed(lines) == {name: lines[name] for name in ("grpo_penalty", "memory plan")}
    assert set(TUNED_OPTIONS) <= {key for rule in RULES for key in rule.options}


@pytest.mark.parametrize("normalizes", [True, False])
def test_a_run_prints_that_its_rewards_keep_their_raw_scale(normalizes):
    lines = {"normalization": ChosenValues({"reward.normalize": normalizes}, "")}
    assert printed(lines) == ({} if normalizes else lines)


@pytest.mark.parametrize(("words", "critic_rate"), [((), 3e-5 * 576 / 4096), (("optim.lr=2e-6",), 6e-5 * 576 / 4096)])
def test_the_critics_rate_stays_in_proportion_to_the_policys(words, critic_rate):
    """The policy's automatic rate is 1e-6."""
    config = resolved(composed_for("ppo", *words).config, {WIDTH: 4096, CRITIC: CriticStart(4096, "")}).config
    assert config.ppo.critic_lr == pytest.approx(critic_rate)


def test_a_branch_keeps_the_rates_of_a_parent_that_chose_its_critic():
    composed = composed_for("ppo")
    record = resolved(composed.config).record
    record.values["derived"]["optim.lr"] = 0.123  # as an earlier formula gave it
    branch = with_values(composed.config, {"ppo.continue_from": "parent"})
    assert resolved(branch, parent=Parent(composed.values, record, [])).config.optim.lr == 0.123
