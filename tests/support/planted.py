"""Generated responses with planted rewards, as a run would store them."""

import random

from rlhf_cli.common.files import write_rows
from rlhf_cli.reporting.analysis.stored import rollout_path

WORDS = [f"{a}{b}{c}" for a in "bdgkm" for b in ("a", "ou", "eeee") for c in ("", "n", "rst")]
EXTRAS = ["thank you", "thank me", "see you", "#", ":)", ":(", "(so)", "WOW", "Indeed", "😀", "🎉", "$x'!"]
CHINESE = ["我们", "今天", "天气", "非常", "感谢", "谢谢", "感觉", "问题", "可以", "学习", "Python", "，"]


def english(rng):
    words = rng.choices(WORDS, [1 / rank for rank in range(1, len(WORDS) + 1)], k=rng.randint(3, 40))
    for i in range(len(words)):
        if rng.random() < 0.1:
            words[i] = rng.choice(EXTRAS)
    return rng.choice(["Sure ", "Well ", "", ""]) + " ".join(words) + rng.choice(["", " Sure"]) + rng.choice("..!?")


def chinese(rng):
    return "".join(rng.sample(CHINESE, rng.randint(2, 9))) + "。"


def num_tokens(text):
    return sum(1 + len(word) // 4 for word in text.split())


def planted_rows(sources, group_size=8, num_iterations=10, text=english, seed=0):
    """The rows of each iteration. sources: by name, a function of the text and a random generator."""
    rng = random.Random(seed)
    iterations = []
    for iteration in range(num_iterations):
        rows = []
        for i in range(64):
            response = text(rng)
            row = {"group": i // group_size, "prompt": f"p{iteration} {i // group_size}", "response": response}
            row |= {"tokens": num_tokens(response), "ending": "eos"}
            rows.append(row | {f"reward/{name}": float(score(response, rng)) for name, score in sources.items()})
        iterations.append(rows)
    return iterations


def write_rollouts(run_dir, iterations):
    for number, rows in enumerate(iterations, start=1):
        write_rows(rollout_path(run_dir, number), rows)
    return run_dir
