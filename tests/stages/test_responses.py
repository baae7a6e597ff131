"""`rlhf generate` and `rlhf evaluate`: the same file on any number of ranks and after any stop, figures against one
response at a time, what is done again and what is not, the judge, the page."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM

from rlhf_cli.commands.report.page import write_report
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.data.parse.formats import parse_row
from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.read.sources import open_source
from rlhf_cli.data.rows import Message
from rlhf_cli.errors import ConfigError, DataError
from rlhf_cli.ops.diversity import distinct_n
from rlhf_cli.ops.ranking import pass_at_k, ranking_accuracy, win_rate
from rlhf_cli.options.schema import SourceConfig
from rlhf_cli.reporting.tables import comparison
from rlhf_cli.reward import open_reward
from rlhf_cli.stages import evaluate, generate
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.rl.responses import Questions
from tests.support import response_runs
from tests.support.data_tokenizers import byte_bpe
from tests.support.http_server import Server, verdict
from tests.support.report_cases import cells, texts
from tests.support.reward_models import write_decoder, write_policy, write_run
from tests.support.rl_cases import Runs, rows
from tests.support.stage_cases import write_rows
from tests.support.stored_runs import accepted_plan, force_status
from tests.support.tables import read_rows

RUN = "tests.support.response_runs:run"
TALK = [{"role": "system", "content": "s"}, {"role": "user", "content": "why?"}]
TALKS = [{"prompt": "a?", "id": 7, "sample": "x"}, {"prompt": TALK}, *({"prompt": f"what of {i}?"} for i in range(4))]
PROMPTS = ["a?", "What of it?", "the <b>floor</b>"]
PER_PROMPT = 4


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """a, b: policies with the same tokens; c: with others; rm; letters.py; talks.jsonl, prompts.jsonl."""
    root = tmp_path_factory.mktemp("evaluate")
    for seed, name in enumerate("abc"):
        write_policy(root / name / "model", seed, byte_bpe(330 if name == "c" else 340))
        write_run(root / name, "policy", "causal_lm", template="hh")
    write_decoder(root / "rm" / "model", tokenizer=byte_bpe(320))  # so it reads text, as it is asked to below
    write_run(root / "rm", template="hh")
    (root / "letters.py").write_text(
        "def letters(prompts, responses): return [sum(c.isalpha() for c in r) for r in responses]\n"
    )
    write_rows(root / "talks.jsonl", TALKS)
    write_rows(root / "prompts.jsonl", [{"prompt": prompt, "id": i} for i, prompt in enumerate(PROMPTS)])
    return root


# --- generate


def generate_words(place: Path, *more: str) -> list[str]:
    return [
        f"model.path={place / 'a'}", f"data.path={place / 'talks.jsonl'}", "generate.samples_per_prompt=2",
        "generation.max_new_tokens=6", "logging.progress=none", *more,
    ]  # fmt: skip


@pytest.fixture(scope="module")
def whole(run_on_ranks: Any, place: Path) -> Path:
    """The directory of a run that nothing has stopped."""
    case = {"stage": "generate", "run_dir": str(place / "whole"), "overrides": generate_words(place)}
    assert run_on_ranks(1, RUN, **case)[0]["written"] == 12
    return place / "whole"


@pytest.mark.distributed
def test_a_killed_run_writes_the_same_file_and_nothing_twice(
    run_on_ranks: Any, place: Path, whole: Path, tmp_path: Path
) -> None:
    # On two ranks, in another batch; then a kill cuts a line, and one rank goes on.
    case = {"stage": "generate", "run_dir": str(tmp_path)}
    found = run_on_ranks(2, RUN, overrides=generate_words(place, "generation.batch_size=3"), stop_after=3, **case)
    written = [of_rank["written"] for of_rank in found]
    assert all(3 <= count < 6 for count in written)
    assert read_manifest(tmp_path)["status"] == "interrupted"
    assert not (tmp_path / "responses.jsonl").exists()
    (file,) = tmp_path.glob(".parts/*/written_1.jsonl")
    file.write_bytes(file.read_bytes()[:-9])
    (found,) = run_on_ranks(1, RUN, overrides=generate_words(place), **case)
    assert found["written"] == 12 - sum(written) + 1
    assert (tmp_path / "responses.jsonl").read_bytes() == (whole / "responses.jsonl").read_bytes()
    assert not (tmp_path / ".parts").exists()
    manifest = read_manifest(tmp_path)
    assert (manifest["status"], manifest["output"]["path"], manifest["template"]) == (
        "complete", "responses.jsonl", "hh"
    )  # fmt: skip
    assert [parent["role"] for parent in manifest["parents"]] == ["policy"]


def run_with_small_parts(ranks: Any, **case: Any) -> Any:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("rlhf_cli.training.rl.responses.PROMPTS_AT_ONCE", 2)
        return response_runs.run(ranks, **case)


@pytest.mark.distributed
def test_prompts_taken_in_parts_get_the_same_responses(
    run_on_ranks: Any, place: Path, whole: Path, tmp_path: Path
) -> None:
    """Five prompts on two ranks: the second part has none for rank 1."""
    case = {"stage": "generate", "run_dir": str(tmp_path), "overrides": generate_words(place, "data.limit=5")}
    found = run_on_ranks(2, f"{__name__}:run_with_small_parts", **case)
    assert [of_rank["written"] for of_rank in found] == [6, 4]
    assert rows(tmp_path / "responses.jsonl") == rows(whole / "responses.jsonl")[:10]


def test_what_stands_in_a_row_and_who_reads_it(place: Path, whole: Path, tmp_path: Path) -> None:
    first, second, third, *others = rows(whole / "responses.jsonl")
    assert first | {"response": "", "ending": "", "num_tokens": 0} == {
        "prompt": "a?", "response": "", "policy": str(place / "a"), "sample": 0, "ending": "", "num_tokens": 0,
        "prompt_row": 0, "benchmark": str(place / "talks.jsonl"),
        "id": 7, "data_sample": "x",
    }  # fmt: skip
    assert (second["sample"], second["response"] != first["response"]) == (1, True)
    assert (third["prompt"], third["num_tokens"] <= 6) == (TALK, True)
    assert {row["ending"] for row in others} <= {"eos", "stop", "length"}

    source = open_source(SourceConfig(), str(whole))  # by the name of the run
    parsed: Any = [parse_row(row, "text2text") for row in read_rows(source, {})]  # type: ignore[arg-type]
    assert parsed[2].messages == (
        Message("system", "s"), Message("user", "why?"), Message("assistant", third["response"]),
    )  # fmt: skip
    write_run(tmp_path / "rm")
    (tmp_path / "rm" / "config.yaml").write_text("stage: rm\n")
    with pytest.raises(DataError, match=r"rm is a run of `rlhf rm` \(complete\) and has no rows"):
        open_source(SourceConfig(), str(tmp_path / "rm"))


def test_a_dry_run_reads_no_weights(place: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    write_policy(tmp_path / "bare")
    (tmp_path / "bare" / "model.safetensors").unlink()
    words = generate_words(place, f"model.path={tmp_path / 'bare'}", "data.template=hh")
    generate.dry_run(compose_stage("generate", words).config, 1)
    shown = capsys.readouterr().out
    assert all(words in shown for words in ("nothing was started", "12 per policy", "parameters"))


# --- evaluate


def words(place: Path, policies: str, *more: str) -> list[str]:
    named = ",".join(str(place / name) for name in policies)
    return [
        f"evaluate.policies=[{named}]", f"data.path={place / 'prompts.jsonl'}",
        f"evaluate.samples_per_prompt={PER_PROMPT}", "generation.max_new_tokens=8", "logging.progress=none", *more,
    ]  # fmt: skip


def letters(place: Path, more: str = "") -> str:
    return f"{{type: function, path: {place / 'letters.py'}, function: letters{more}}}"


def test_win_rates_by_hand() -> None:
    shares = np.array([0.75, 0.25])
    # with 0, 0, 1, 1: mean 1/2, variance (4/4 + 2/16) / 6 = 0.1875
    width = 1.959964 * (0.1875 / 6) ** 0.5
    assert win_rate(shares) == pytest.approx({"rate": 0.5, "low": 0.5 - width, "high": 0.5 + width})
    sure = win_rate(np.ones(20))  # (20 + 2) / 24 = 0.917, less 1.96 · √(0.917 · 0.083 / 24)
    assert sure == pytest.approx({"rate": 1.0, "low": 0.8061, "high": 1.0}, abs=1e-4)


def test_policies_are_asked_what_all_can_read() -> None:
    def asked(*names: str) -> Questions:
        prompts = [Prompt(np.zeros(1, np.int32), None, text, {}, f"f:{text}") for text in names]
        return Questions(prompts, None, [], "")  # type: ignore[arg-type]

    found = evaluate.stage.common_questions([asked("a", "b", "c"), asked("c", "a")])
    assert [[prompt.text for prompt in questions.prompts] for questions in found] == [["a", "c"], ["a", "c"]]
    with pytest.raises(DataError, match="no prompt is the same for all"):
        evaluate.stage.common_questions([asked("a"), asked("b")])


@pytest.fixture(scope="module")
def compared(run_on_ranks: Any, place: Path) -> tuple[Path, dict[str, Any]]:
    """A run of all three policies, see run_evaluate."""
    sources = f"reward.sources=[{{path: {place / 'rm'}, name: rm}}, {letters(place, ', name: letters, weight: 0')}]"
    more = ["evaluate.pass_at_k=[1,2]", "evaluate.passes_above=0.1", "logging.progress=lines", "generation.engine=auto"]
    (found,) = run_on_ranks(1, RUN, run_dir=str(place / "run"), overrides=words(place, "abc", sources, *more))
    return place / "run", found


def test_figures_are_those_of_one_response_at_a_time(place: Path, compared: Any) -> None:
    run_dir, found = compared
    written, names = rows(run_dir / "responses.jsonl"), [str(place / name) for name in "abc"]
    assert found["written"] == len(written) == 3 * 12
    assert [row["policy"] for row in written[:4]] == [*names, names[0]], "side by side"
    of = {name: [row for row in written if row["policy"] == name] for name in names}
    assert [row["id"] for row in of[names[1]]] == [i for i in range(3) for _ in range(PER_PROMPT)]

    by_prompt = lambda values: np.array(values, float).reshape(3, PER_PROMPT)
    reward = open_reward(place / "rm")
    scores = {n: by_prompt(reward.score([r["prompt"] for r in of[n]], [r["response"] for r in of[n]])) for n in names}
    for name, metrics in found["policies"].items():
        mean, error = scores[name].mean(), scores[name].mean(1).std(ddof=1) / 3**0.5
        assert (metrics["reward/rm"], metrics["reward/rm_stderr"]) == pytest.approx((mean, error), abs=1e-5)
        alphabetic = [sum(c.isalpha() for c in row["response"]) for row in of[name]]
        assert metrics["reward/letters"] == np.mean(alphabetic)
        assert [row["by_source"]["letters"] for row in of[name]] == alphabetic
        assert [row["score"] for row in of[name]] == pytest.approx(scores[name].ravel().tolist(), abs=1e-5)
        assert "reward" not in metrics, "the sum is that of rm alone"
        # letters is only watched: the share of pairs that it has in the order of rm, of each prompt
        shares = map(ranking_accuracy, by_prompt(alphabetic), -scores[name], strict=True)
        assert metrics["accuracy/letters"] == pytest.approx(np.nanmean([*shares]))
        assert "accuracy/rm" not in metrics
        right = (scores[name] > 0.1).sum(1)
        for k in (1, 2):
            assert metrics[f"pass@{k}"] == np.mean([pass_at_k(PER_PROMPT, int(count), k) for count in right])
        assert metrics["length"] == np.mean([row["num_tokens"] for row in of[name]])
        assert metrics["ended"] == np.mean([row["ending"] != "length" for row in of[name]])
        if name != names[0]:
            wins = found["win_rates"][name]["reward/rm"]["rate"]
            leads = scores[name][:, :, None] - scores[names[0]][:, None]
            assert wins == pytest.approx((np.sign(leads).mean() + 1) / 2)
            assert metrics["gain/rm"] == pytest.approx(leads.mean(), abs=1e-5)
    assert "kl" not in found["policies"][names[2]], "it has other tokens"
    assert found["policies"][names[0]]["kl"] == 0

    # KL and distinct-2 of b, from the tokens that are kept.
    metrics, tokens = found["policies"][names[1]], tokens_of(run_dir, [row["response"] for row in of[names[1]]])
    ours, first = (AutoModelForCausalLM.from_pretrained(place / name / "model") for name in "ba")
    kl = []
    for i, response in enumerate(tokens):
        prompt = byte_bpe()(f"###Human: {PROMPTS[i // PER_PROMPT]}###Assistant:").input_ids
        ids = torch.tensor([*prompt, *response])
        with torch.no_grad():
            p, q = (model(input_ids=ids[None]).logits[0].double().log_softmax(-1) for model in (ours, first))
        kl.append(sum((p[t - 1, ids[t]] - q[t - 1, ids[t]]).item() for t in range(len(prompt), len(ids))))
    assert metrics["kl"] == pytest.approx(np.mean(kl), rel=1e-4)
    assert metrics["kl_stderr"] == pytest.approx(by_prompt(kl).mean(1).std(ddof=1) / 3**0.5, rel=1e-4)
    ended = [row["ending"] == "eos" for row in of[names[1]]]
    first_ones = [tokens[i][: len(tokens[i]) - ended[i]] for i in range(0, 12, PER_PROMPT)]
    assert metrics["distinct_2"] == distinct_n(first_ones, 2)


def tokens_of(run_dir: Path, texts: list[str]) -> list[list[int]]:
    """The tokens of a policy's responses."""
    for file in run_dir.glob(".parts/*/written_0.jsonl"):
        written = sorted(rows(file), key=lambda row: int(row["sample"]))
        if [row["response"].removeprefix(" ") for row in written] == texts:
            return [row["token_ids"] for row in written]
    raise AssertionError("no such responses")


def told(run_dir: Path, overrides: list[str]) -> str:
    """What the next start finds in the run directory."""
    return accepted_plan(run_dir, compose_stage("evaluate", [*overrides, f"run_dir={run_dir}"]).values, "auto").state


WARNS_ON_LAST_RANK = """
import torch.distributed as dist
from rlhf_cli.common.notices import notify

def letters(prompts, responses):
    if dist.get_rank() == dist.get_world_size() - 1:
        notify("unscored", "a timeout")
    return [0 for response in responses]
"""


@pytest.mark.distributed
def test_notices_last_as_long_as_their_results(run_on_ranks: Any, place: Path, tmp_path: Path) -> None:
    def codes(policies: str) -> list[str]:
        source = letters(tmp_path, f", responses_per_call: {PER_PROMPT}")
        overrides = words(place, policies, f"reward.sources=[{source}]", "generation.max_new_tokens=2")
        run_on_ranks(2, RUN, run_dir=str(tmp_path / "run"), overrides=overrides)
        found = [alarm["name"] for alarm in read_manifest(tmp_path / "run")["alarms"]]
        assert found.count("unfinished") == len(policies)
        return [code for code in found if code != "unfinished"]

    (tmp_path / "letters.py").write_text(WARNS_ON_LAST_RANK)
    assert codes("ab") == ["unscored"]
    assert codes("b") == ["unscored"], "the scores of b are reused; its notice was a repeat of that of a"
    force_status(tmp_path / "run", "interrupted", output=None)
    (tmp_path / "letters.py").write_text("def letters(prompts, responses): return [1 for response in responses]")
    assert codes("b") == []


@pytest.mark.distributed
def test_what_is_done_is_not_done_again(run_on_ranks: Any, place: Path, tmp_path: Path) -> None:
    run_dir, sources = tmp_path / "run", f"reward.sources=[{letters(place)}]"
    two = [*words(place, "ab", sources), "evaluate.samples_per_prompt=1"]
    found = run_on_ranks(2, RUN, run_dir=str(run_dir), overrides=two)
    assert [of_rank["written"] for of_rank in found] == [4, 2]
    assert told(run_dir, two) == "finished"
    three = [*words(place, "acb", sources), "evaluate.samples_per_prompt=1"]
    assert told(run_dir, three) == "unfinished"
    (grown,) = run_on_ranks(1, RUN, run_dir=str(run_dir), overrides=three)
    (anew,) = run_on_ranks(1, RUN, run_dir=str(tmp_path / "anew"), overrides=three)
    assert (grown["written"], anew["written"]) == (3, 9), "those of c, and all"
    assert rows(run_dir / "responses.jsonl") == rows(tmp_path / "anew" / "responses.jsonl")
    assert grown["win_rates"] == anew["win_rates"]
    # Another reward: nothing is written, all is scored.
    (place / "letters.py").write_text("def letters(prompts, responses): return [7 for r in responses]\n")
    (found,) = run_on_ranks(1, RUN, run_dir=str(run_dir), overrides=three)
    assert (found["written"], {metrics["reward"] for metrics in found["policies"].values()}) == (0, {7.0})


def test_a_runs_own_reward_gives_the_score_that_the_run_selects_by(run_on_ranks: Any, tmp_path: Path) -> None:
    ppo = Runs("ppo", tmp_path, run_on_ranks)
    options = ["reward.normalize=true", "reward.rules=[{pattern: a}]", "ppo.missing_eos=subtract:0.5"]
    ppo.run(tmp_path / "ppo", *options, "ppo.num_iterations=1", "generation.stop=[o,n]", "ppo.ppo_epochs=1")
    given = [f"evaluate.policies=[{ppo.policy}]", f"data.path={ppo.prompts}", "generation.stop=[o,n]"]
    given += [f"reward.run={tmp_path / 'ppo'}", "logging.progress=none"]
    given += ["evaluate.pass_at_k=[1]", "evaluate.passes_above=-0.01"]
    config = compose_stage("evaluate", given).config
    assert (config.reward.run, config.reward.moments, config.generation.max_new_tokens) == (None, "running", 12)
    run_on_ranks(1, RUN, run_dir=str(tmp_path / "evaluate"), overrides=given)

    scored = rows(tmp_path / "evaluate/responses.jsonl")
    raw = np.array([row["response"].count("e") / max(1, len(row["response"])) for row in scored])
    own = (raw - raw.mean()) / raw.std() - 0.5 * np.array([row["ending"] == "length" for row in scored])
    matches = np.array(["a" in row["response"] for row in scored])
    assert 0 < matches.mean() < 1
    expected = np.where(matches, np.minimum(own, min(-1, own[~matches].min() - 0.1)), own)
    assert [row["score"] for row in scored] == pytest.approx((raw.mean() + raw.std() * expected).tolist())
    (metrics,) = json.loads((tmp_path / "evaluate/evaluation.json").read_text())["policies"].values()
    assert (metrics["reward/function"], metrics["pass@1"]) == pytest.approx((raw.mean(), 1))
    for wrong, key in (("reward.clip=1", "reward.clip"), (f"reward.run={tmp_path}", "reward.run")):
        with pytest.raises(ConfigError, match=key):
            compose_stage("evaluate", [*given, wrong])


# --- the judge


def longer(question: dict[str, Any]) -> dict[str, Any]:
    """Prefers the longer answer; of equal ones always the first, whichever it is."""
    asked = question["messages"][0]["content"]
    if "<answer_a>" not in asked:
        return verdict(5)
    a, b = (asked.split(f"<answer_{side}>\n")[1].split(f"\n</answer_{side}>")[0] for side in "ab")
    return verdict("B" if len(b) > len(a) else "A")


def test_a_judge_is_asked_in_both_orders_and_once(run_on_ranks: Any, place: Path, tmp_path: Path) -> None:
    server = Server()
    server.answers = [(503, "busy"), longer]
    url = server.url.removesuffix("/score") + "/v1"
    judge = [f"evaluate.judge.url={url}", "evaluate.judge.model=m", "evaluate.judge.price=[2,10]"]
    overrides = words(place, "abc", "evaluate.samples_per_prompt=2", "generation.max_new_tokens=30", *judge)
    (found,) = run_on_ranks(1, RUN, run_dir=str(tmp_path / "run"), overrides=overrides)
    first = [row for row in rows(tmp_path / "run" / "responses.jsonl") if row["sample"] == 0]
    texts_of = lambda name: [row["response"] for row in first if row["policy"] == str(place / name)]
    differing, agreed = [], []
    for name in "bc":
        pairs = list(zip(texts_of("a"), texts_of(name), strict=True))
        expected = [1.0 if len(b) > len(a) else 0.0 if len(b) < len(a) else 0.5 for a, b in pairs]
        assert [row["judge"] for row in first if row["policy"] == str(place / name)] == expected
        wins = found["win_rates"][str(place / name)]["judge"]
        assert wins["rate"] == pytest.approx(np.mean(expected))
        ties = [len(a) == len(b) for a, b in pairs if a != b]
        assert (wins["asked"], wins["agreed"]) == (len(ties), ties.count(False))
        agreed.append(f"{ties.count(False)}\u00a0of\u00a0{len(ties)}")
        differing += ties
    assert set(differing) == {True, False}, "some are ties, some are not"
    assert len(differing) < 6, "equal responses are not asked about"
    asked = 2 * len(differing)
    assert found["judge"] == {
        "model": "m", "questions": asked, "without_verdict": 0,
        "tokens_read": 100 * asked, "tokens_written": 10 * asked, "cost": pytest.approx(asked * 300 / 1e6),
    }  # fmt: skip
    assert comparison(found, "").rows[-1] == ["same in both orders", None, *agreed]
    assert found["shown"].count("warning: judge 'm'") == 1
    bias = found["judge_position_bias"]
    assert bias["order_consistency"]["mean"] == pytest.approx(differing.count(False) / len(differing))
    assert bias["first_position_rate"]["mean"] == pytest.approx((len(differing) + differing.count(True)) / asked)
    assert len(server.asked) == asked + 1, "one again"
    run_on_ranks(1, RUN, run_dir=str(tmp_path / "run"), overrides=overrides)
    assert len(server.asked) == asked + 1


def test_missing_verdicts_are_not_ties_and_are_requested_again(run_on_ranks: Any, place: Path, tmp_path: Path) -> None:
    """On two ranks. The raters' data has three preferences, of which the judge shares two."""

    def refusing(question: dict[str, Any]) -> Any:
        return (400, "too long") if PROMPTS[1] in question["messages"][0]["content"] else longer(question)

    server = Server()
    server.answers = [refusing]
    write_rows(tmp_path / "rated.jsonl", [{"prompt": "p", "responses": ["xxx", "x", "xx"], "ranks": [1, 2, 3]}])
    judge = [f"evaluate.judge.url={server.url}", "evaluate.judge.model=m"]
    judge.append(f"evaluate.judge.annotations={tmp_path / 'rated.jsonl'}")
    overrides = words(place, "ab", "generation.max_new_tokens=30", *judge)
    found, _ = run_on_ranks(2, RUN, run_dir=str(tmp_path / "run"), overrides=overrides)
    shares = [row["judge"] for row in rows(tmp_path / "run" / "responses.jsonl") if "judge" in row]
    assert shares.count(None) == 1
    assert found["version"] == 1
    assert found["judge"]["without_verdict"] == 2
    assert found["unscored"][str(place / "b")] == {"judge": 1}
    assert found["win_rates"][str(place / "b")] == {}, "the missing one of three pairs could decide"
    raters = found["judge_vs_raters"]
    assert (raters["agrees"], raters["disagrees"], raters["rate"]) == (2, 1, pytest.approx(2 / 3))
    assert "67% agreement" in found["shown"]

    server.answers = [longer]
    server.asked.clear()
    (found,) = run_on_ranks(1, RUN, run_dir=str(tmp_path / "run"), overrides=overrides)
    assert (len(server.asked), found["judge"]["without_verdict"]) == (2, 0)


def test_an_evaluation_without_a_version_is_shown_whole(compared: Any) -> None:
    evaluation = json.loads((compared[0] / "evaluation.json").read_text())
    unversioned = {name: evaluation[name] for name in ("prompts", "samples_per_prompt", "policies", "win_rates")}
    assert comparison(unversioned, "") == comparison(evaluation, "")


# --- for people


def test_the_table_in_the_terminal_and_on_the_page(
    place: Path, compared: Any, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    evaluate.dry_run(compose_stage("evaluate", words(place, "ab", f"reward.sources=[{letters(place)}]")).config, 2)
    assert "12 per policy" in capsys.readouterr().out
    done, found = compared
    told = ("own, since there is no GPU", "wins by rm", "KL to the baseline", "the <b>floor</b>")
    assert all(words in found["shown"] for words in told)
    run_dir = Path(shutil.copytree(done, tmp_path / "run"))
    written = rows(run_dir / "responses.jsonl")
    write_rows(run_dir / "responses.jsonl", [row | {"response": "<script>"} for row in written])
    write_report([run_dir], tmp_path / "page.html")
    page = (tmp_path / "page.html").read_text()
    assert ["", "a", "b", "c"] in cells(page)
    assert any(caption.startswith("run: policies compared") for caption in texts(page, "caption"))
    assert {"the <b>floor</b>", "<script>"} <= {text.strip() for text in texts(page, "p")}
    (run_dir / "evaluation.json").write_text('{"policies": 3}')
    write_report([run_dir], tmp_path / "page.html")
    assert "evaluation.json cannot be read" in (tmp_path / "page.html").read_text()
