"""`rlhf distill`: whole runs against plain transformers, teachers that differ from the student, and the dry run."""

from __future__ import annotations

import io
import json
from functools import partial
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, GenerationConfig

from rlhf_cli import api
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.errors import ModelError
from rlhf_cli.launch.job import checked
from rlhf_cli.models import router
from rlhf_cli.options.schema import RewardSourceConfig
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.stages.distill import algorithm as distill
from rlhf_cli.stages.distill import plan
from rlhf_cli.store.manifest import read_manifest, update_manifest
from rlhf_cli.training.plan.rl.models import find_models
from rlhf_cli.training.run.data.inputs import pretrained_tokenizer_bundle
from tests.support.dense_divergence import dense_divergence
from tests.support.families import write_family
from tests.support.family_runs import ZERO3
from tests.support.report_cases import texts
from tests.support.stage_cases import run_stage, write_rows
from tests.support.tiny_models import tiny_tokenizer

WORDS = ("Speak.", "We are all resolved.", "No.", "hear me, Citizen", "ay", "rather die", "Tell it", "12 crowns")
COMMON = (
    *("generation.max_new_tokens=24", "data.max_prompt_length=64", "distill.num_iterations=2", "distill.batch_size=6"),
    *("optim.lr=0.01", "train.micro_batch_size=2", "logging.tensorboard=false", "logging.progress=none"),
)


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """A student whose head is padded beyond the teacher's, a wider teacher with a softcap, and conversations."""
    root = tmp_path_factory.mktemp("distill")
    write_family(root / "student", "qwen3", vocab_size=80)
    write_family(root / "teacher", "gemma2", hidden_size=48, final_logit_softcapping=2.0)
    roles = ("user", "assistant", "user", "assistant")
    rows = [[{"role": role, "content": WORDS[(i + j * j) % 8]} for j, role in enumerate(roles)] for i in range(8)]
    write_rows(root / "data.jsonl", [{"messages": messages} for messages in rows])
    return root


def options(root, *more):
    models = [f"model.path={root / 'student'}", f"distill.teacher={root / 'teacher'}"]
    return [*COMMON, *models, f"data.path={root / 'data.jsonl'}", *more]


def run_and_record(ranks, run_dir, overrides, **more):
    """Returns the tokens and loss mask of the first iteration's sequences, and what the run printed or its error."""
    sequences = []
    next_samples = distill.next_samples

    def record(loop):
        samples = next_samples(loop)
        for sample in samples if loop.state.iteration == 0 else ():
            mask = [False] * len(sample.prompt_ids) + sample.loss_mask.tolist()
            sequences.append(([*sample.prompt_ids.tolist(), *sample.response_ids.tolist()], mask))
        return samples

    terminal = io.StringIO()
    with mock.patch.object(distill, "next_samples", record):
        result = run_stage("distill", ranks, run_dir, overrides, terminal=terminal, **more)
    return sequences, result if isinstance(result, str) else terminal.getvalue()


@pytest.fixture
def run(run_on_ranks, root, tmp_path):
    def start(*more, name="run", ranks=1, **how):
        arguments = {"run_dir": str(tmp_path / name), "overrides": options(root, *more)}
        return run_on_ranks(ranks, "tests.stages.test_distill:run_and_record", **arguments, **how)[0]

    return start


def expected_step(student, teacher, sequences, beta, temperature=1.0, edit=lambda logits: logits, teacher_prompt=list):
    """The mean divergence over the masked tokens, and the norm of its gradient."""
    student, teacher = (AutoModelForCausalLM.from_pretrained(path) for path in (student, teacher))
    values = []
    for tokens, mask in sequences:
        ids = torch.tensor([tokens[:-1]])
        start = mask.index(True)
        read = torch.tensor([teacher_prompt(tokens[:start]) + tokens[start:-1]])
        known = read.where(read < teacher.config.vocab_size, 0)
        logits = student(ids).logits[0, start - 1 :], edit(teacher(known).logits[0, start - len(tokens) :].detach())
        divergence = dense_divergence(logits[0] / temperature, logits[1] / temperature, beta)
        values.append(divergence[torch.tensor(mask[start:])])
    loss = torch.cat(values).mean()
    loss.backward()
    return [loss.item(), torch.cat([parameter.grad.flatten() for parameter in student.parameters()]).norm().item()]


def steps_of(run_dir):
    return [[line["loss"], line["grad_norm"]] for line in read_metrics(run_dir) if "loss" in line]


def test_a_step_on_the_students_responses_equals_plain_transformers(run, root, tmp_path):
    sequences, _ = run("distill.divergence=jsd", "distill.jsd_beta=0.2", "distill.temperature=1.5")
    assert max(max(tokens[:-1]) for tokens, _ in sequences) >= 61, "no sampled token is unknown to the teacher"
    expected = expected_step(root / "student", root / "teacher", sequences, 0.2, 1.5)
    assert steps_of(tmp_path / "run")[0] == pytest.approx(expected, rel=1e-4)


@pytest.mark.exhaustive
def test_truncated_responses_are_counted_across_a_resume(run):
    short = ["generation.max_new_tokens=1", "distill.batch_size=60", "train.micro_batch_size=60"]
    short += ["train.save_every=1", "optim.schedule=constant", "optim.warmup_ratio=0"]
    assert "alarm truncated" not in run(*short, "distill.num_iterations=1")[1]
    assert "alarm truncated" in run(*short, "distill.num_iterations=2")[1]


def test_a_student_that_never_ends_raises_an_alarm(run, tmp_path):
    _, shown = run("generation.max_new_tokens=1", "distill.batch_size=64", "train.micro_batch_size=64")
    assert "distill.divergence=forward_kl" in shown
    assert ["alarm/truncated" in line for line in read_metrics(tmp_path / "run") if "loss" in line] == [False, True]


@pytest.mark.parametrize(
    ("num_ended", "more", "first"),
    [
        ([0] * 30, [], 20),
        ([0] * 17 + [1] + [0] * 12, [], 26),
        ([0, 0, 4] * 10, [], None),
        ([0] * 30, ["generation.length_sampler=[2,8]"], None),
    ],
)
def test_the_alarm_gives_the_student_time_to_learn(root, num_ended, more, first):
    config = checked(compose_stage("distill", options(root, "distill.num_iterations=30", *more)))
    state = distill.DistillState("")
    raised = []
    for count in num_ended:
        state.iteration += 1
        samples = [SimpleNamespace(ending="eos" if i < count else "length") for i in range(8)]
        if distill.check_endings(config, state, samples):
            raised.append(state.iteration)
    assert min(raised, default=None) == first


def test_the_responses_in_the_data_are_trained_and_evaluated_without_the_users_turns(run, root, tmp_path):
    run("distill.responses=data", "distill.divergence=forward_kl", "data.validation_split_percentage=25")
    tokenizer = AutoTokenizer.from_pretrained(root / "student")
    sequences = []
    for line in (root / "data.jsonl").read_text().splitlines():
        tokens, mask = [], []
        for message in json.loads(line)["messages"]:
            content = [*tokenizer(message["content"]).input_ids, tokenizer.eos_token_id]
            tokens += tokenizer(f"{message['role'][0]}:").input_ids + content
            mask += [False, False] + [message["role"] == "assistant"] * len(content)
        sequences.append((tokens, mask))
    models = root / "student", root / "teacher"
    assert steps_of(tmp_path / "run")[0] == pytest.approx(expected_step(*models, sequences[:6], 0), rel=1e-4)
    before = read_metrics(tmp_path / "run")[0]
    assert before["eval_divergence"] == pytest.approx(expected_step(*models, sequences[6:], 0)[0], rel=1e-4)
    assert before["eval_kl"] == pytest.approx(before["eval_kl_per_token"] * before["eval_length"])


@pytest.mark.distributed
@pytest.mark.parametrize(
    ("adapter", "layout"),
    [
        ((), ZERO3),
        (("lora=r16", "lora.target_modules=[q_proj,lm_head]"), (*ZERO3, "distill.frozen=offload")),
    ],
    ids=["sharded", "head_adapter_offloaded"],
)
@pytest.mark.exhaustive_cases("sharded")
def test_two_ranks_train_as_one_does(run, tmp_path, adapter, layout):
    """Three responses per step leave one rank an empty micro-batch."""
    settings = (*adapter, "distill.num_mini_batches=2", "data.validation_split_percentage=30", "optim.eps=1e-4")
    run(*settings, name="one")
    run(*settings, *layout, "train.micro_batch_size=1", name="two", ranks=2)
    for one, two in zip(read_metrics(tmp_path / "one"), read_metrics(tmp_path / "two"), strict=True):
        for name in {"loss", "grad_norm", "policy/entropy_avg", "eval_kl_per_token"} & one.keys():
            assert two[name] == pytest.approx(one[name], rel=1e-4), name


def test_the_schedule_counts_optimizer_steps(run, tmp_path):
    schedule = ("optim.schedule=linear", "optim.warmup_ratio=0", "optim.min_lr_ratio=0")
    run(*schedule, "distill.responses=data", "distill.num_iterations=3", "distill.num_mini_batches=2")
    rates = [line["learning_rate"] for line in read_metrics(tmp_path / "run") if "loss" in line]
    # An iteration logs the rate of its last step: steps 1, 3 and 5 of six, counted from 0.
    assert rates == pytest.approx([0.01 * (1 - step / 6) for step in (1, 3, 5)])


def test_a_mixture_of_experts_is_also_trained_on_its_router_loss(run, root, tmp_path):
    student = write_family(tmp_path / "student", "qwen3_moe")
    sequences, _ = run(f"model.path={student}", "model.router_aux_loss_coef=5", "distill.num_iterations=1")
    (line,) = read_metrics(tmp_path / "run")
    loss, grad_norm = expected_step(student, root / "teacher", sequences, 1)
    assert line["loss"] == pytest.approx(loss, rel=1e-4)
    assert line[router.METRIC] >= 1
    assert line["grad_norm"] != pytest.approx(grad_norm, rel=0.01)


@pytest.mark.exhaustive
def test_the_held_out_kl_falls_and_report_and_card_show_it(run, root, tmp_path):
    (tmp_path / "rewards.py").write_text("def one(prompts, responses, **columns):\n    return [1.0] * len(responses)\n")
    reward = f"reward.sources=[{{type: function, path: {tmp_path / 'rewards.py'}, function: one}}]"
    run("distill.num_iterations=12", "generation.max_new_tokens=8", "data.validation_split_percentage=25", reward)
    metrics = read_manifest(tmp_path / "run")["metrics"]
    assert metrics["eval_kl_per_token"] < 0.7 * metrics["eval_kl_per_token_before"]
    assert metrics["eval_reward"] == 1
    page = api.report([tmp_path / "run"], tmp_path / "page.html").read_text()
    assert "Distillation" in texts(page, "h2") + texts(page, "h3")
    assert any(cell.startswith(f"{metrics['eval_kl_per_token_before']:.3f}") for cell in texts(page, "td"))
    card = (tmp_path / "run/model/README.md").read_text()
    assert "| 1 | distillation |" in card
    assert "| teacher `teacher` |" in card
    assert "distill.divergence=reverse_kl" in card


def test_the_teachers_own_end_token_becomes_the_students(run, root, tmp_path):
    teacher = write_family(tmp_path / "teacher", "llama")
    tokenizer = AutoTokenizer.from_pretrained(teacher)
    end, theirs = tokenizer.eos_token_id, tokenizer.convert_tokens_to_ids("!")
    GenerationConfig(eos_token_id=[end, theirs]).save_pretrained(teacher)
    tokenizer.eos_token = "!"
    tokenizer.save_pretrained(teacher)

    def reorder(logits):
        logits[:, [theirs, end]] = logits[:, [theirs, end]].sort().values
        return logits

    sequences, printed = run(f"distill.teacher={teacher}")
    assert "also ends with !" in printed
    found = steps_of(tmp_path / "run")[0]

    def own_prompt(tokens):  # the teacher's template renders its own EOS
        return [theirs if token == end else token for token in tokens]

    expected = partial(expected_step, root / "student", teacher, sequences, 1, teacher_prompt=own_prompt)
    assert found == pytest.approx(expected(edit=reorder), rel=1e-4)
    assert found != pytest.approx(expected(), rel=1e-3)


def test_the_teacher_reads_its_own_template(run, dry_run, root, tmp_path):
    teacher = write_family(tmp_path / "teacher", "llama")
    template = teacher / "chat_template.jinja"
    template.write_text("{{ 'hear me:' }}" + template.read_text())
    header = AutoTokenizer.from_pretrained(teacher).encode("hear me:", add_special_tokens=False)
    sequences, _ = run(f"distill.teacher={teacher}")
    expected = expected_step(root / "student", teacher, sequences, 1, teacher_prompt=lambda tokens: header + tokens)
    assert steps_of(tmp_path / "run")[0] == pytest.approx(expected, rel=1e-4)
    with pytest.raises(ModelError, match=r"data\.strict_template=false"):
        dry_run(f"distill.teacher={teacher}", "distill.responses=data")


def test_a_teacher_that_has_read_the_students_template_changes_only_on_request(run, tmp_path):
    teacher = write_family(tmp_path / "teacher", "llama")
    template = teacher / "chat_template.jinja"
    template.write_text("{{ 'hear me:' }}" + template.read_text())
    settings = (f"distill.teacher={teacher}", "train.save_every=1")
    run(*settings)
    assert read_manifest(tmp_path / "run")["data_changes"] == []
    update_manifest(tmp_path / "run", started_by="0.10.0")
    assert "resume=edited" in run(*settings, "distill.num_iterations=3", refused=True)[1]
    assert "not comparable" in " ".join(run(*settings, "distill.num_iterations=3", "resume=edited")[1].split())
    run(*settings, "distill.num_iterations=4")
    assert len(steps_of(tmp_path / "run")) == 4
    assert len(read_manifest(tmp_path / "run")["data_changes"]) == 1


def test_a_teacher_with_another_vocabulary_is_rejected(run, root, tmp_path):
    teacher = write_family(tmp_path / "teacher", "llama")
    tiny_tokenizer("word").save_pretrained(teacher)
    _, error = run(f"distill.teacher={teacher}", refused=True)
    assert error.startswith(f"distill.teacher: {teacher}")
    with pytest.raises(ModelError, match=r"^distill\.teacher"):
        plan.dry_run(api.compose("distill", options(root, f"distill.teacher={teacher}")), 1)


def test_a_run_on_the_responses_in_the_data_resumes_exactly(run, run_on_ranks, root, tmp_path):
    settings = ("distill.responses=data", "distill.num_iterations=4", "train.save_every=1")
    run(*settings, name="whole")
    arguments = {"stage": "distill", "run_dir": str(tmp_path / "cut"), "options": options(root, *settings)}
    run_on_ranks(1, "tests.support.cut_runs:start", **arguments, now="2024-01-15T12:00:00+00:00", place="update")
    assert len(steps_of(tmp_path / "cut")) < 4
    run(*settings, name="cut")
    assert steps_of(tmp_path / "cut") == steps_of(tmp_path / "whole")


def test_a_changed_teacher_is_noticed_on_resume(run, tmp_path):
    teacher = write_family(tmp_path / "teacher", "llama")
    settings = (f"distill.teacher={teacher}", "train.save_every=1")
    run(*settings)
    write_family(teacher, "mistral")
    assert f"{teacher} has changed" in run(*settings, "distill.num_iterations=3", refused=True)[1]


def test_the_dry_run_plans_the_teacher_and_its_head(root, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "300")
    plan.dry_run(api.compose("distill", options(root, "distill.responses=data", "distill.frozen=offload")), 1)
    lines = capsys.readouterr().out.splitlines()
    assert any(f"teacher {root / 'teacher'}" in line and "in CPU memory" in line for line in lines)
    assert any("train " in line and "teacher's head" in line for line in lines)
    assert any("2 x 6 from the data" in line for line in lines)


@pytest.fixture
def dry_run(root, capsys, monkeypatch):
    def output(*more):
        monkeypatch.setenv("COLUMNS", "300")
        plan.dry_run(api.compose("distill", options(root, *more)), 2)
        return capsys.readouterr().out

    return output


def test_a_quantized_teacher_is_planned_in_four_bits(root):
    config = api.compose("distill", options(root, "lora=qlora"))
    teacher = AutoModelForCausalLM.from_pretrained(root / "teacher")
    linear = sum(p.numel() for name, p in teacher.named_parameters() if name.endswith("_proj.weight"))
    planned = find_models(config, pretrained_tokenizer_bundle(config.model, config.data), torch.bfloat16).reference
    assert planned.num_bytes == pytest.approx(2 * (teacher.num_parameters() - linear) + linear * 4.127 / 8, abs=1)


@pytest.mark.exhaustive
def test_a_plan_without_generation_depends_on_the_rows_alone(dry_run):
    def memory(max_new_tokens):
        lines = dry_run("distill.responses=data", f"generation.max_new_tokens={max_new_tokens}").splitlines()
        assert not any("KV cache" in line for line in lines)
        return [" ".join(line.split()) for line in lines if "(at rest," in line]

    assert memory(24) == memory(64) != []


def test_overlong_rows_name_the_options_of_this_command(dry_run, notice_handler):
    dry_run("distill.responses=data", "data.max_prompt_length=30", "data.overlong=truncate")
    messages = {notice.name: notice.message for notice in notice_handler.notices}
    assert "data.max_prompt_length + generation.max_new_tokens=54" in messages["overlong_rows"]


def test_template_arguments_are_no_difference_between_templates(dry_run, tmp_path):
    model = write_family(tmp_path / "model", "llama")
    template = model / "chat_template.jinja"
    template.write_text("{{ 'brief:' if brief else '' }}" + template.read_text())
    words = (f"model.path={model}", f"distill.teacher={model}", "data.chat_template_kwargs={brief:true}")
    assert "nothing was started" in dry_run(*words, "distill.responses=data")


def test_trained_rows_are_not_evaluated(run, root, tmp_path):
    held_out = tmp_path / "held_out.jsonl"
    new = {"messages": [{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}]}
    held_out.write_text((root / "data.jsonl").read_text().splitlines()[0] + "\n" + json.dumps(new))
    run("distill.responses=data", f"data.eval_path={held_out}", "distill.num_iterations=1")
    (evaluated,) = np.load(tmp_path / "run/eval_rows.npy")
    assert evaluated not in np.load(tmp_path / "run/train_rows.npy")


def test_an_environments_own_reward_needs_no_held_out_prompts(root):
    config = api.compose("distill", options(root, "environment.factory=my.Game"))
    config.reward.sources = [RewardSourceConfig(type="environment")]  # as with_environment_reward adds it
    assert not list(config.check())


@pytest.mark.parametrize(
    ("arguments", "key"),
    [
        ("distill.teacher=null", "distill.teacher"),
        ("distill.jsd_beta=0.1", "distill.jsd_beta"),
        ("distill.num_mini_batches=4", "distill.batch_size"),
        ("train.sequence_parallel=2", "train.sequence_parallel"),
        ("reward.sources=[{type:math}]", "reward.sources"),
        ("distill.responses=data environment.factory=my.Game", "environment.factory"),
        ("distill.responses=data generation.engine=vllm", "generation.engine"),
        ("lora=qlora distill.frozen=offload", "distill.frozen"),
    ],
)
def test_options_that_cannot_work_are_rejected(root, arguments, key):
    assert key in [problem.key for problem in compose_stage("distill", options(root, *arguments.split())).unmet]
