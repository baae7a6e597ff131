"""Random responses of all that Markdown or HTML would change."""

import random

FRAGMENTS = (
    *(
        "word",
        "**bold**",
        "*slanted*",
        "`code`",
        "# title",
        "#### 72",
        "> quote",
        ">= 5",
        ">>> 1 + 1",
        "- item",
        "7. item",
    ),
    *(r"$\pi^*$ satisfies $V^*(s)$", "\\[\nx + y\n=\n5\n\\]", r"\(\frac{1}{2}\)", "2*3*4", "2**3**4", "---", "***"),
    *("COUNT(*) and COUNT(*)", "src/*/build/*", "src/**/*.py and lib/**/*.js", "__init__", "~~gone~~", "'a' \"b\""),
    *("长*宽*高", "**答案**是四", "请用</think>结束", "שלום", "👩\u200d🔬", "Straße", "İ", "e\u0301", "\u200b"),
    *(
        "```",
        "````",
        "~~~",
        "```python",
        "```ls -la``` lists",
        "   ```sh",
        "```\n\n  x = 1\n```",
        "    indented",
        "\ttab",
    ),
    *("|a|b|\n|-|-:|\n|1|2|", "|a|\n|:-:|\n|1|surplus|", "|", ">" * 30, "\n" * 9, " " * 50, "\r\n"),
    *("<script>alert(1)</script>", "<img src=planted onerror=alert(1)>", "<!-- note", '"><a href="planted">', "&amp;"),
    *("</div></p>", "<style>", "[link](planted 'title')", "![image](planted)", "[1]: planted", "]]>", "{{ 1 }}"),
    *("<think>", "</think>", "<think>hmm</think>", "[THINK]"),
)


def random_text(rng: random.Random) -> str:
    count = rng.randint(1, 10)
    return "".join(rng.choice(FRAGMENTS) + rng.choice(("", " ", "\n", "\n", "\n\n")) for _ in range(count))
