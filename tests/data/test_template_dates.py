"""A run renders templates that print the date with the time at which it first started."""

from __future__ import annotations

import json
import shutil
from datetime import datetime
from pathlib import Path
from unittest import mock

import pytest
import torch
from transformers import AutoTokenizer
from transformers.utils import chat_template_utils

from rlhf_cli.common.files import write_json
from rlhf_cli.data.prepare import cache, workers
from rlhf_cli.data.render import clock
from rlhf_cli.data.render.builtin_templates import CHATML, TEMPLATES, Template
from rlhf_cli.data.render.templates import render
from rlhf_cli.data.rows import Message
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.reward.function.arguments import rendered_prompt_and_query
from rlhf_cli.reward.source import ScoredText
from rlhf_cli.runs import manifest
from rlhf_cli.store.manifest import read_manifest, update_manifest
from tests.support import rl_cases, stage_cases
from tests.support.ppo_models import write_policy_run

DATED = "{{ strftime_now('%A').lower() + ' ' }}" + CHATML
# Different days of the week in every time zone.
FIRST_DAY = "2024-01-01T12:00:00+00:00"
LATER_DAY = "2024-01-09T12:00:00+00:00"
HELLO = [Message("user", "Hello")]


@pytest.fixture(autouse=True)
def monday(monkeypatch):
    monkeypatch.setattr(clock, "_time", datetime(2024, 1, 1, 9))


def run_on_day(ranks, day, name, **case):
    """On a rank: call a function of rl_cases as if it were `day`. Returns its result and a rendered prompt."""
    with mock.patch.object(manifest, "utc_now", return_value=day):
        result = getattr(rl_cases, name)(ranks, **case)
    return result, render_hello(None)


def render_hello(_):
    return render(Template("file", DATED), {}, HELLO, add_generation_prompt=True)


@pytest.fixture
def start(run_on_ranks, tmp_path):
    """start(stage, name, day, *words) runs a stage with the dated template in tmp_path/name."""
    (tmp_path / "dated.jinja").write_text(DATED)
    common = [f"data.template={tmp_path}/dated.jinja", f"data.cache_dir={tmp_path}/cache"]

    def run(stage, name, day, *words, ranks=1, **how):
        case = {"stage": stage, "run_dir": str(tmp_path / name), "words": [*words, *common], **how}
        function = "run_cut" if "phase" in how else "run"
        return run_on_ranks(ranks, "tests.data.test_template_dates:run_on_day", day=day, name=function, **case)

    return run


def sft_words(root, steps):
    data = stage_cases.write_dialogues(root / "rows.jsonl")
    words = stage_cases.words(data, train__max_steps=steps, train__save_every=2)
    if not (root / "policy").exists():
        write_policy_run(root / "policy")
    kept = [word for word in words if not word.startswith(("data.template", "data.cache_dir"))]
    return stage_cases.words_from(root / "policy", kept)


def entry_of(run_dir: Path) -> str:
    return json.loads((run_dir / "data.json").read_text())["datasets"]["data"]["entry"]


def test_the_template_prints_the_time_that_is_set():
    assert render_hello(None).startswith("monday <|im_start|>")
    clock.set_template_time(datetime(2024, 1, 2))
    assert render_hello(None).startswith("tuesday <|im_start|>")


@pytest.mark.parametrize(
    "jinja",
    [
        "{{ strftime_now('%d %b %Y') }}",
        "\n {{ strftime_now('on %A, %B %-d at %H:%M:%S%z; 100%% %%d %%%j%e') + '!' }}",
        "  {% if strftime_now is defined %}\n{{ strftime_now('%Y' ~ '-%m').split('-') | tojson }}{% endif %}\n",
        "{% macro today() %}{{ strftime_now('%F') }}{% endmacro %}{% set now = today() %}{{ now }}",
    ],
)
def test_the_time_is_printed_as_transformers_prints_it(jinja):
    with mock.patch.object(chat_template_utils, "datetime") as patched:
        patched.now.return_value = clock.template_time()
        (expected,), _ = chat_template_utils.render_jinja_template([[HELLO[0].as_dict()]], chat_template=jinja)
    assert "2024" in expected or "January 1 " in expected
    assert render(Template("file", jinja), {}, HELLO, add_generation_prompt=False) == expected


def test_tokenizing_workers_print_the_same_time(monkeypatch):
    monkeypatch.setattr(workers, "available_cores", lambda: 2)
    results = workers.map_chunks(render_hello, iter(range(8)), int, int)
    assert {text.split()[0] for _, text in results} == {"monday"}


def test_reward_functions_get_prompts_with_the_same_time(tmp_path):
    tokenizer = AutoTokenizer.from_pretrained(write_policy_run(tmp_path / "policy") / "model")
    tokenizer.chat_template = "{{ strftime_now('%Y-%m-%d') }}" + CHATML
    prompt, _ = rendered_prompt_and_query(ScoredText(tuple(HELLO), "Hi"), tokenizer)
    assert prompt.startswith("2024-01-01<|im_start|>")


@pytest.mark.parametrize(
    ("jinja", "num_entries"),
    [
        (CHATML, 1),
        ('{% if strftime_now is defined %}{{ strftime_now("%d %b %Y") }}{% endif %}', 2),
        ("{{ strftime_now('%Y') }}{{ strftime_now( '%H:%M' ) }}", 2),
        ("{{ strftime_now('%Y' ~ day) }}", 3),
        ("{% set now = strftime_now %}{{ now('%Y') }}", 3),
    ],
)
@pytest.mark.parametrize("field", ["jinja", "tool_use_jinja"])
def test_the_cache_has_one_entry_for_each_printed_time(jinja, num_entries, field):
    entries = set()
    for time in datetime(2024, 1, 1, 9), datetime(2024, 1, 1, 10), datetime(2024, 1, 2, 9):
        clock.set_template_time(time)
        entries.add(cache.entry_path("cache", {}, TEMPLATES["chatml"]._replace(**{field: jinja})))
    assert len(entries) == num_entries


@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.distributed)])
@pytest.mark.exhaustive_cases("1")
def test_grpo_resumes_bitwise_on_another_day_without_its_cache(start, run_on_ranks, tmp_path, ranks):
    runs = rl_cases.Runs("ppo", tmp_path, run_on_ranks)
    words = runs.words("method=grpo", "ppo.num_iterations=2", "ppo.ppo_epochs=1", "generation.max_new_tokens=4")
    (_, expected), *_ = start("ppo", "whole", FIRST_DAY, *words, ranks=ranks)
    start("ppo", "cut", FIRST_DAY, *words, ranks=ranks, phase="update")
    (_, later), *_ = start("ppo", "later", LATER_DAY, *words, ranks=ranks, phase="update")
    assert later != expected
    assert entry_of(tmp_path / "later") != entry_of(tmp_path / "cut")
    shutil.rmtree(tmp_path / "cache")

    resumed = start("ppo", "cut", LATER_DAY, *words, ranks=ranks)

    assert [text for _, text in resumed] == [expected] * ranks
    whole = rl_cases.weights(tmp_path / "whole")
    assert all(torch.equal(whole[name], tensor) for name, tensor in rl_cases.weights(tmp_path / "cut").items())
    assert (tmp_path / "cut/model/chat_template.jinja").read_text() == DATED


def test_sft_keeps_its_date_and_a_new_run_gets_its_own(start, tmp_path):
    def losses(name):
        return [line["loss"] for line in read_metrics(tmp_path / name) if "loss" in line]

    words = sft_words(tmp_path, 4)
    start("sft", "first", FIRST_DAY, *words)
    expected = losses("first")
    start("sft", "later", LATER_DAY, *words)
    assert losses("later") != expected
    shutil.rmtree(tmp_path / "cache")
    shutil.rmtree(tmp_path / "first/checkpoints/step_00000004")

    start("sft", "first", LATER_DAY, *words)

    assert "resumed from step_00000002" in (tmp_path / "first.said").read_text()
    assert losses("first") == expected
    update_manifest(tmp_path / "first", template_time=read_manifest(tmp_path / "later")["template_time"])
    ((error, _),) = start("sft", "first", LATER_DAY, *words, refused=True)
    assert "template_time" in error


def test_a_run_that_did_not_record_its_date_reports_the_changed_prompts(start, run_on_ranks, tmp_path):
    words = rl_cases.Runs("ppo", tmp_path, run_on_ranks).words("method=grpo", "ppo.num_iterations=2")
    run_dir = tmp_path / "run"
    start("ppo", "run", FIRST_DAY, *words, phase="update")
    stored = json.loads((run_dir / "data.json").read_text())
    stored["datasets"]["data"]["parser"] = "0.1.0/3"
    write_json(run_dir / "data.json", stored)
    update_manifest(run_dir, started=LATER_DAY, template_time=None)

    start("ppo", "run", LATER_DAY, *words)

    assert read_manifest(run_dir)["status"] == "complete"
    assert len(read_manifest(run_dir)["data_changes"]) == 1
