"""A user's own config files compose as in Hydra, which is the reference here."""

import random
import shutil
import threading
import warnings
from datetime import datetime
from pathlib import Path

import hydra
import pytest
import yaml
from hydra.errors import HydraException
from omegaconf import OmegaConf

from rlhf_cli.cli import main
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.recipes import conf_dir, recipes
from rlhf_cli.errors import ConfigError
from rlhf_cli.options.schema import STAGES, flatten
from tests.support.stored_runs import accepted_plan, take_directory

# Integer options that no shipped preset sets, by the package of the files that may hold them.
KEYS = {
    "train": ["seed", "max_steps", "log_every"],
    "optim": ["min_warmup_steps"],
    "generation": ["max_new_tokens", "top_k"],
    "deepspeed.json": ["a", "b"],
    "deepspeed.json.inner": ["c"],
    "vars": ["x", "y"],
}
ALL_KEYS = [f"{package}.{name}" for package, names in KEYS.items() for name in names]
# Each group with the package of its files.
GROUPS = {"train": "train", "deepspeed/json": "deepspeed.json", "size": "_global_", "paths": "vars"}


@pytest.fixture
def project(tmp_path, monkeypatch):
    """project(**{name: text}) writes files in the working directory; __ stands for a slash."""
    monkeypatch.chdir(tmp_path)

    def write(**files):
        for name, text in files.items():
            path = tmp_path / f"{name.replace('__', '/')}.yaml"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)

    return write


def values(stage, *words, **options):
    composed = compose_stage(stage, list(words), **options)
    assert composed.problems == []
    return dict(flatten(composed.values))


def problems(stage, *words):
    try:
        return dict(compose_stage(stage, list(words)).problems)
    except ConfigError as error:
        return dict(error.problems)


def random_project(rng, root):
    """Write conf/main.yaml and what it may include, partly into extra/. Returns overrides."""

    def write(name, package="_global_", defaults=(), header=False, folder=None):
        content = OmegaConf.create()
        prefix = "" if package == "_global_" else f"{package}."
        for key in ALL_KEYS:
            if key.startswith(prefix) and rng.random() < 0.4:
                refers = key.startswith("train.") and rng.random() < 0.3
                OmegaConf.update(content, key.removeprefix(prefix), "${vars.x}" if refers else rng.randrange(1, 999))
        content = OmegaConf.to_container(content)
        if defaults:
            content["defaults"] = list(defaults)
            if rng.random() < 0.7:
                content["defaults"].insert(rng.randrange(len(defaults) + 1), "_self_")
        path = root / (folder or rng.choice(["conf", "extra"])) / f"{name}.yaml"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"# @package {package}\n" * header + yaml.safe_dump(content))

    for group, package in GROUPS.items():
        header = package != group.replace("/", ".")
        write(f"{group}/one", package, header=header)
        write(f"{group}/one", package, header=header)  # in the other directory, the first one on the path hides it
        write(f"{group}/two", package, ["one"] * (rng.random() < 0.5), header)
    write("deepspeed/json/inner/deep", "deepspeed.json.inner")
    write("plain/moved", "generation")
    groups = rng.sample(list(GROUPS), rng.randrange(1, len(GROUPS) + 1))
    entries = [{group: rng.choice(["one", "two", None])} for group in groups]
    extras = [{"plain@generation": "moved"}, "deepspeed/json/inner/deep", {"optional absent": "x"}]
    entries += rng.sample(extras, rng.randrange(len(extras) + 1))
    rng.shuffle(entries)
    split = rng.randrange(len(entries) + 1)
    write("common", defaults=entries[:split])
    write("main", defaults=["start", "common", *entries[split:]], folder="conf")
    (root / "extra").mkdir(exist_ok=True)
    (root / "extra" / "start.yaml").write_text("vars: {x: 5}")
    overridden = rng.sample(list(GROUPS), rng.randrange(3))  # Hydra rejects some of these
    write("experiment/big", defaults=[{f"override /{group}": "two"} for group in overridden], header=True)

    words = ["+experiment=big"] * (rng.random() < 0.5)
    for group in rng.sample(list(GROUPS), rng.randrange(3)):
        words.append(rng.choice([f"{group}=one", f"{group}=two", f"~{group}"]) if group in groups else f"+{group}=one")
    words += [f"++{key}={rng.randrange(1, 999)}" for key in rng.sample(ALL_KEYS, rng.randrange(3))]
    return words + ["++train.seed=3", "~train.seed"] * (rng.random() < 0.3)


def test_random_projects_compose_as_in_hydra(tmp_path):
    defaults = values("sft")
    num_compared = 0
    for seed in range(24):
        root = tmp_path / str(seed)
        words = random_project(random.Random(seed), root)
        ours = [f"conf={root}/conf/main.yaml", f"--config-dir={root}/extra", *words]
        try:
            with hydra.initialize_config_dir(str(root / "conf"), version_base=None), warnings.catch_warnings():
                warnings.simplefilter("ignore")  # about a missing _self_
                expected = hydra.compose("main", [f"hydra.searchpath=['{root}/extra']", *words])
        except HydraException:
            assert problems("sft", *ours), seed
            continue
        expected = flatten(OmegaConf.to_container(expected, resolve=True))
        options = {key: value for key, value in expected if not key.startswith("vars") and value != {}}
        assert {k: v for k, v in values("sft", *ours).items() if v != {}} == {
            k: v for k, v in (defaults | options).items() if v != {}
        }, seed
        num_compared += 1
    assert num_compared >= 15


def test_hydra_reads_the_shipped_presets_as_we_do():
    with hydra.initialize_config_dir(str(conf_dir()), version_base=None):
        expected = OmegaConf.to_container(hydra.compose("grpo", ["lora=r16", "method=dapo"]))
    assert dict(flatten(expected)).items() <= values("grpo", "lora=r16", "method=dapo").items()


@pytest.mark.parametrize("stage", ["sft", "grpo", "raft"])
def test_a_file_builds_on_a_shipped_recipe(project, stage):
    for recipe in recipes(STAGES[stage])[::3]:
        project(mine=f"defaults: [recipe/{stage}/{recipe.name}]\ntrain: {{seed: 99}}")
        assert values(stage, "conf=mine.yaml") == values(stage, f"conf={recipe.name}", "train.seed=99")


def test_presets_keep_their_order_of_earlier_releases(project):
    project(
        old="defaults: [_self_, {lora: qlora}]\nlora: {r: 4}",
        new="defaults: [_self_, common, {lora: qlora}]\nlora: {r: 4}",
        last="defaults: [common, {lora: qlora}, _self_]\nlora: {r: 4}",
        common="",
        experiment__small="# @package _global_\ndefaults: [{override /lora: r16}]",
    )
    assert values("sft", "conf=old.yaml")["lora.r"] == 4
    assert values("sft", "conf=new.yaml")["lora.r"] == 64
    assert values("sft", "conf=last.yaml", "lora=r16")["lora.r"] == 16
    assert values("sft", "conf=old.yaml", "+experiment=small")["model.quantization"] == "none"


def test_an_own_choice_replaces_the_stages_preset(project):
    project(conf__optim__fast="lr: 0.5", conf__main="optim: {lr: 0.25}")
    chosen = values("ppo", "--config-dir=conf", "conf=main", "optim=fast")
    assert (chosen["optim.lr"], chosen["optim.schedule"]) == (0.5, "cosine"), "optim=ppo sets linear"
    assert "did you mean fast?" in problems("ppo", "--config-dir=conf", "optim=fst")["optim"]


def test_deleting_gives_the_default(project):
    project(mine="optim: {eps: 1e-3}\ndeepspeed: {json: {seed: 3}}")
    assert values("sft", "conf=mine.yaml", "~optim.eps=1e-3", "~deepspeed.json.seed") == values("sft")
    assert list(problems("sft", "~optim.epss", "~deepspeed.json.seed")) == ["optim.epss", "deepspeed.json.seed"]


def test_problems_of_all_files_are_reported_together_with_their_lines(project):
    project(
        mine="defaults:\n- comon\n- common\n- optim: fast\n- broken\nname: a\nrun_dir: ${name}\nmodel.path: ${nowhere}",
        common="train:\n  seed: 1\n  epoch: 2\nstages:\n  rm:\n    optim.lrr: 1\n  rn: {}",
        optim__fast="# A comment\nlr: high",
        broken="a: [",
    )
    reported = problems("sft", "conf=mine.yaml", "data.pth=x")
    places = {
        "defaults": "mine.yaml:2",
        "conf": "broken.yaml:1",
        "name": "mine.yaml:6",
        "model.path": "mine.yaml:8",
        "train.epoch": "common.yaml:3",
        "stages.rm.optim.lrr": "common.yaml:6",
        "stages.rn": "common.yaml:7",
        "optim.lr": "optim/fast.yaml:2",
        "data.pth": "data.path",
    }
    assert reported.keys() == places.keys()
    for key, place in places.items():
        assert place in reported[key]
    assert "did you mean common?" in reported["defaults"]
    assert "${vars.name}" in reported["name"]


def test_vars_are_only_for_interpolation(project):
    project(mine="vars: {lr: 1e-5, name: '2e3'}\noptim.lr: ${vars.lr}\nrun_dir: runs/${vars.name}_${vars.lr}")
    expected = values("sft", "optim.lr=1e-5", "run_dir=runs/2e3_1e-05")
    assert values("sft", "conf=mine.yaml") == expected
    assert values("sft", "conf=mine.yaml", "vars.lr=0.5")["optim.lr"] == 0.5
    assert "did you mean vars.lr?" in problems("sft", "conf=mine.yaml", "vars.lrr=1")["vars.lrr"]
    assert values("sft", "+vars.seed=7", "train.seed=${vars.seed}")["train.seed"] == 7


def test_an_exponent_reaches_a_users_function_as_a_number(project):
    project(mine="dpo: {loss: 'my.py:loss', loss_kwargs: {eps: 1e-5}}")
    assert values("dpo", "conf=mine.yaml")["dpo.loss_kwargs.eps"] == 1e-5


CHAIN = """
defaults: [{lora: r16}]
train: {seed: 5, epochs: 2}
lora: {dropout: 0.1}
stages:
  sft: {run_dir: runs/sft, train.seed: 6}
  merge-lora:
    merge: {adapter: '${stages.sft.run_dir}'}
  grpo:
    grpo: {kl_coef: 0.5}
"""


def test_one_file_serves_several_stages(project):
    project(chain=CHAIN, later="defaults: [chain]\ntrain: {seed: 7}")
    shared = ["lora=r16", "train.seed=6", "train.epochs=2", "lora.dropout=0.1"]
    assert values("sft", "conf=chain.yaml") == values("sft", *shared, "run_dir=runs/sft")
    assert values("merge-lora", "conf=chain.yaml") == values("merge-lora", "merge.adapter=runs/sft")
    without_dropout = values("grpo", "lora=r16", "lora.dropout=0", "train.seed=5", "ppo.kl_coef=0.5")
    assert values("grpo", "conf=chain.yaml") == without_dropout
    assert values("sft", "conf=later.yaml")["train.seed"] == 7

    word = "stages.sft.run_dir=other"
    assert values("sft", "conf=chain.yaml", word)["run_dir"] == "other"
    assert values("merge-lora", "conf=chain.yaml", word)["merge.adapter"] == "other"
    assert values("grpo", "conf=chain.yaml", word) == without_dropout
    assert list(problems("grpo", "conf=chain.yaml", "stages.sft.optim.lrr=1")) == ["stages.sft.optim.lrr"]


@pytest.mark.parametrize(
    ("text", "key"),
    [
        ("train: {global_batch_size: 2}", "train.global_batch_size"),
        ("raft: {kl_coef: 2}\nstages: {sft: {}, ppo: {}}", "raft.kl_coef"),
        ("stages: {sft: {}, ppo: {train: {global_batch_size: 2}}}", "train.global_batch_size"),
    ],
)
def test_only_options_of_a_listed_stage_are_skipped(project, text, key):
    project(mine=text)
    assert list(problems("ppo", "conf=mine.yaml")) == [key]


def start(*words, **options):
    composed = compose_stage("sft", [*words, "run_dir=run"], **options)
    run_dir = Path.cwd() / "run"
    take_directory(run_dir, "new", composed.values, composed.origin).close()
    (run_dir / "checkpoints" / "step_00000001").mkdir(parents=True)
    return run_dir


def test_a_resumed_run_keeps_its_time(project):
    project(mine="deepspeed.json: {a: '${now:%Y}_${hydra:job.name}', b: '${hydra:runtime.choices.lora}'}")
    start("conf=mine.yaml", now=datetime(2001, 2, 3))
    resumed = values("sft", "conf=mine.yaml", "run_dir=run")
    assert (resumed["deepspeed.json.a"], resumed["deepspeed.json.b"]) == ("2001_sft", "none")
    assert values("sft", "conf=mine.yaml", "run_dir=other")["deepspeed.json.a"] != "2001_sft"


@pytest.mark.parametrize("words", [["size=small"], ["~size"], ["~train.seed"]])
def test_a_choice_that_unsets_an_option_is_another_config(project, words):
    project(mine="defaults: [{size: big}]", size__big="# @package train\nseed: 3", size__small="# @package train")
    run_dir = start("conf=mine.yaml")
    assert values("sft", "run_dir=run")["train.seed"] == 3
    with pytest.raises(ConfigError, match=r"train\.seed: was 3"):
        accepted_plan(run_dir, compose_stage("sft", ["conf=mine.yaml", "run_dir=run", *words]).values, "auto")


def test_info_shows_where_each_value_came_from(project, capsys):
    project(conf__main="defaults: [common]\ntrain:\n  seed: 3", conf__common="train:\n  seed: 2\n  epochs: 4")
    start("optim.eps=0.5")
    assert main(["sft", "-cd", "conf", "--config-name", "main", "--info", "optim.lr=0.1", "run_dir=run"]) == 0
    lines = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    assert {
        "train.seed: 3 # conf/main.yaml:3",
        "train.epochs: 4.0 # conf/common.yaml:3",
        "optim.lr: 0.1 # command line",
        "optim.eps: 0.5 # the stored run",
        f'optim.schedule: "cosine" # {conf_dir()}/optim/auto.yaml:2',
        "train.max_steps: null # default",
    } <= set(lines)


@pytest.mark.parametrize(
    ("first", "key"), [("optim.lr=0.1", "optim.lr"), ("lora=r16", "lora.enabled"), ("conf=smollm2", "optim.lr")]
)
def test_only_redo_takes_an_omitted_word_for_a_change(project, first, key):
    start(first)
    assert values("sft", "run_dir=run")[key] == values("sft", first)[key]
    assert values("sft", "run_dir=run", "resume=redo")[key] == values("sft")[key] != values("sft", first)[key]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("defaults: [{lora@stages.sft.lora: r16}]", "defaults: [{lora@stages.sft.lora: none}]"),
        ("", "defaults: [lora/r16]"),
    ],
)
def test_another_preset_is_another_config_however_it_is_included(project, first, second):
    project(mine=first)
    run_dir = start("conf=mine.yaml")
    project(mine=second)
    with pytest.raises(ConfigError, match=r"lora\.enabled: was"):
        accepted_plan(run_dir, compose_stage("sft", ["conf=mine.yaml", "run_dir=run"]).values, "auto")


def test_deleting_gives_the_value_of_the_stages_presets(project):
    project(mine="grpo: {kl_coef: 0.5, samples_per_prompt: 2}")
    assert values("grpo", "conf=mine.yaml", "~grpo.kl_coef", "~grpo.samples_per_prompt") == values("grpo")
    assert values("grpo", "conf=mine.yaml", "~grpo") == values("grpo")


@pytest.mark.parametrize("name", ["${optim.lr}", "${hydra:job.name}", "${now:%H}", "${vars.rate}"])
def test_a_value_of_another_stage_must_be_the_same_in_both(project, name):
    stages = {"sft": {"run_dir": f"runs/{name}"}, "rm": {"model.path": "${stages.sft.run_dir}"}}
    project(mine=yaml.safe_dump({"vars": {"rate": "${optim.lr}"}, "stages": stages}))
    assert values("sft", "conf=mine.yaml")["run_dir"].startswith("runs/")
    assert "stages.sft.run_dir" in problems("rm", "conf=mine.yaml")["model.path"]


def test_the_callers_resolvers_are_restored_after_a_timeout(project, monkeypatch):
    """The thread that resolves cannot be stopped, so it must not be the one that restores them."""
    released = threading.Event()
    monkeypatch.setattr("rlhf_cli.config.interpolation.SLOWEST", 0.5)
    monkeypatch.setenv("OWN_VARIABLE", "own value")
    OmegaConf.register_new_resolver("blocked", released.wait)
    try:
        with pytest.raises(ConfigError, match="takes longer than"):
            compose_stage("sft", ["+vars.slow=${blocked:}", "data.path=${vars.slow}"])
        assert OmegaConf.create({"own": "${oc.env:OWN_VARIABLE}"}).own == "own value"
    finally:
        released.set()
        OmegaConf.clear_resolver("blocked")


def test_a_stage_has_one_name(project):
    project(chain=CHAIN)
    assert "merge-lora?" in problems("sft", "conf=chain.yaml", "stages.merge_lora.run_dir=x")["stages.merge_lora"]
    assert list(problems("merge-lora", "conf=chain.yaml", "~stages.sft.run_dir")) == ["merge.adapter"]


def test_a_file_beside_the_shipped_ones_is_the_users_own(tmp_path, monkeypatch):
    conf = shutil.copytree(conf_dir(), tmp_path / "conf")
    monkeypatch.setattr("rlhf_cli.config.recipes.conf_dir", lambda: conf)
    (conf / "mine.yaml").write_text("train: {seed: 3}")
    assert compose_stage("sft", [f"conf={conf}/mine.yaml"]).origin.merged.own_values == {"train": {"seed": 3}}


def test_a_file_that_nothing_names_is_not_read(project):
    project(mine="", optim__ppo="lr: 0.5")
    assert values("ppo", "conf=mine.yaml") == values("ppo")
    assert values("ppo", "conf=mine.yaml", "optim=ppo")["optim.lr"] == 0.5
    assert compose_stage("ppo", ["conf=mine.yaml", "optim=ppo"]).notes == ["optim/ppo.yaml hides the shipped preset"]


@pytest.mark.parametrize(
    ("text", "words", "key", "expected"),
    [
        ("defaults: [{optim: llama2}, _self_]\noptim.lr: 0.1", ["optim=fast"], "optim.lr", 0.1),
        ("defaults: [_self_, {data: hh}]\ndata.max_length: 100", [], "data.max_length", 200),
        ("defaults: [_self_, {lora: none}]\nlora.r: 4", ["optim=fast", "~deepspeed"], "lora.r", 4),
        ("defaults: [_self_, {lora: none}]\nlora.r: 4", ["+experiment=big.yaml", "~deepspeed"], "lora.r", 16),
        ("vars.o: {lr: 0.1, eps: 0.2}\noptim: ${vars.o}", ["optim.eps=0.3", "vars.o.lr=0.4"], "optim.lr", 0.4),
    ],
)
def test_with_own_files_the_order_is_hydras(project, text, words, key, expected):
    experiment = "# @package _global_\ndefaults: [{override /lora: r16}]"
    project(mine=text, optim__fast="lr: 0.9", data__hh="max_length: 200", experiment__big=experiment)
    assert values("sft", "conf=mine.yaml", *words)[key] == expected
    assert "data.path" in problems("sft", "conf=mine.yaml", "data=dir/a.jsonl")["data"]


def test_a_name_in_a_config_dir_keeps_that_directory_as_the_root(project):
    project(conf__common="train.seed: 1", conf__big__common="train.seed: 2", conf__big__main="defaults: [/common]")
    assert values("sft", "--config-dir=conf", "conf=big/main")["train.seed"] == 1


def test_a_repeated_config_does_not_inherit_the_consent_to_replace_a_run(project):
    run_dir = start("resume=redo")
    assert values("sft", f"conf={run_dir}")["resume"] == "auto"


SOURCES = "reward:\n  sources:\n  - {type: function, path: r.py, function: f}\n  - {path: runs/rm, weight: 3}\n"
LISTS = f"{SOURCES}optim:\n  betas: [0.9, 0.99]\nvars:\n  sizes: [1, 2]\ntrain:\n  seed: ${{vars.sizes.1}}\n"


@pytest.mark.parametrize(
    "words",
    [
        ["reward.sources.1.weight=2", "optim.betas.0=0.5", "vars.sizes.1=7"],
        ["+reward.sources.0.kwargs.size=2", "reward.sources.1={weight: 4}", "+reward.sources.0.name=7a"],
        ["reward.sources.1.weight=2", "reward.sources=[{path: a, weight: 1}]", "reward.sources.0.weight=5"],
        ["reward.sources=[{path: a, weight: 1}]", "reward.sources.0.weight=5", "reward.sources=[{path: b, weight: 6}]"],
    ],
)
def test_entries_of_lists_are_set_by_index(project, words):
    project(main=LISTS)
    with hydra.initialize_config_dir(str(Path.cwd()), version_base=None):
        expected = hydra.compose("main", words)
    ours = values("ppo", "conf=main.yaml", *words)
    assert (list(ours["optim.betas"]), ours["train.seed"]) == (expected.optim.betas, expected.train.seed)
    for source, theirs in zip(ours["reward.sources"], expected.reward.sources, strict=True):
        assert {name: source[name] for name in theirs} == theirs


def test_an_index_in_other_places(project, capsys):
    project(main=SOURCES, shared="vars:\n  sources: [{path: a}, {path: b}]\nreward:\n  sources: ${vars.sources}\n")
    sources = values("grpo", "conf=shared.yaml", "reward.sources[1].weight=2")["reward.sources"]
    assert [(source["path"], source["weight"]) for source in sources] == [("a", 1), ("b", 2)]
    assert values("ppo", "conf=main.yaml", "~reward.sources.1.weight")["reward.sources"][1]["weight"] == 1
    for word in ("reward.sources.2.weight=2", "~reward.sources.0", "optim.lr.0=1", "data.path.0=a"):
        assert list(problems("ppo", "conf=main.yaml", word)) == [word.strip("~").partition("=")[0]]
    assert "wieght" in str(problems("ppo", "conf=main.yaml", "reward.sources.0.wieght=2"))
    assert main(["ppo", "-m", "conf=main.yaml", "reward.sources.1.weight=5,6", "--cfg", "job", "--resolve"]) == 0
    swept = [config["reward"]["sources"][1]["weight"] for config in yaml.safe_load_all(capsys.readouterr().out)]
    assert swept == [5, 6]
    assert main(["ppo", "conf=main.yaml", "--resolve"]) == 2


def test_hydras_plugins_get_a_pointer_to_ours(project):
    project(main="defaults:\n- override hydra/launcher: joblib\n", section="hydra:\n  sweeper: {n_trials: 3}\n")
    for word in ("hydra/launcher=submitit_slurm", "hydra.launcher.nodes=2", "conf=main.yaml", "conf=section.yaml"):
        assert "sweep.parallel" in str(problems("sft", word)), word


def test_the_depth_of_a_file_is_limited(project):
    for name, levels in (("deepest", 63), ("deeper", 64)):  # below the top level
        project(**{name: "vars: " + "{a: " * levels + "1" + "}" * levels})
    assert not problems("sft", "conf=deepest.yaml")
    assert "64 levels" in str(problems("sft", "conf=deeper.yaml"))
    assert problems("sft", "+vars.a=" + "[" * 300 + "]" * 300)
