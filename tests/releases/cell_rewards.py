"""Reward functions for the table of `cell_scores.py`. Those named text_* expect strings, and value_* typed values."""

import json
import math
import random
import re
import statistics
from collections import Counter

import numpy as np
import torch
import yaml


def text_equals(prompts, responses, target):
    return [float(r.strip() == t) for r, t in zip(responses, target, strict=True)]


def text_methods(prompts, responses, target, weight):
    return [(r == t.strip()) + len(w.split(".")[-1]) for r, t, w in zip(responses, target, weight, strict=True)]


def text_search(prompts, responses, target):
    return [(t in r) + bool(re.search(r"\b" + t, r)) + json.loads(t) for r, t in zip(responses, target, strict=True)]


def text_flag(prompts, responses, refuse):
    return [(flag == "True") + 2 * (flag == "TRUE") + 4 * (flag.lower() == "false") for flag in refuse]


def text_empty(prompts, responses, limit):
    return [-1 if cell == "" else int(cell.strip()) for cell in limit]


def text_key(prompts, responses, target):
    return [{"4": 1, "7": 2, "10": 3}[t] for t in target]


def text_mixed(prompts, responses, gold, version):
    rows = zip(responses, gold, version, strict=True)
    return [(r == g) + 2 * (g.lower() in r) + {"3.10": 4}.get(v, 0) for r, g, v in rows]


def text_mixed_sets(prompts, responses, count):
    return [(c in set(r.split())) + 2 * Counter(r.split())[c] for r, c in zip(responses, count, strict=True)]


def text_mixed_condition(prompts, responses, count):
    return [float((cell or "").strip() == "0") for cell in count]


def text_mixed_array(prompts, responses, count):
    return [*(np.array(responses[:2]) == np.array(count[:2])).astype(float).tolist(), 0]


def text_logged(prompts, responses, target):
    return [float(bool(json.dumps(t)) and r == t) for r, t in zip(responses, target, strict=True)]


def text_reused_name(prompts, responses, target):
    x = [float(r == x) for r, x in zip(responses, target, strict=True)]
    return torch.tensor(x).tolist()


def text_slice(prompts, responses, target):
    return [len(t) + int(t[-1]) + len(",".join(target)) for t in target]


def value_equals(prompts, responses, target):
    return [(int(r) == t) + 2 * (t == 4) + 4 * (t != 7) for r, t in zip(responses, target, strict=True)]


def value_arithmetic(prompts, responses, target, weight):
    return [abs(1 - t) / (t + 1) + w**2 + round(w) + math.sqrt(t) + t % 3 for t, w in zip(target, weight, strict=True)]


def value_itself(prompts, responses, weight):
    return weight


def value_index(prompts, responses, target):
    return [len(range(t)) + len(f"{t:03d}") + (t > 5) + isinstance(t, int) for t in target]


def value_product(prompts, responses, target):
    return [float(t * 2) for t in target]


def value_order(prompts, responses, target):
    return [float(t == max(target)) for t in target]


def value_key(prompts, responses, target):
    return [{4: 1, 7: 2}.get(t, 0) for t in target]


def value_condition(prompts, responses, refuse):
    return [1 if flag else -1 for flag in refuse]


def _is_set(flag):
    return flag is True


def value_identity(prompts, responses, **columns):
    return [float(_is_set(cell)) for cell in columns["refuse"]]


def value_none(prompts, responses, limit):
    return [-1 if cell is None else float(int(r) == cell) for r, cell in zip(responses, limit, strict=True)]


def value_numpy(prompts, responses, target, refuse):
    close = [float(np.isclose(4, t)) + float(np.float64(7) == t) for t in target]
    return (np.where(refuse, 0, 2) + (np.array(target) == 10) + close).tolist()


def value_torch(prompts, responses, target):
    return (torch.tensor(target) / 2).tolist()


def value_mean(prompts, responses, weight):
    return [statistics.mean(weight)] * len(responses)


def value_seed(prompts, responses, target):
    return [random.Random(t).random() for t in target]


def value_copied_arrays(prompts, responses, target):
    return (np.argsort(list(target)) + 4 * (np.array(target[:]) == 4) + [8 * np.isin(7, [t]) for t in target]).tolist()


def value_mask(prompts, responses, refuse):
    return (np.where(list(refuse), 4, 0) + ~np.array(refuse) + (~torch.tensor(refuse)).numpy()).tolist()


def value_match(prompts, responses, refuse):
    match refuse[1]:
        case True:
            return [1, 1, 1]
    return [0, 0, 0]


def value_missing(prompts, responses, limit):
    return [(None in limit) + 2 * (cell is None) for cell in list(limit)]


def value_type(prompts, responses, target):
    return [0 if isinstance(t, str) else t + 1 for t in target]


def value_tensors(prompts, responses, target, weight):
    return (torch.FloatTensor(target) + torch.cat([torch.tensor([w]) for w in weight])).tolist()


def value_serialized(prompts, responses, target):
    return [len(json.dumps({"a": t}) + yaml.safe_dump({"a": t})) for t in target]
