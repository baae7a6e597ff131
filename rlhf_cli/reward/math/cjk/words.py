"""The letters of Chinese and Japanese, and the words that follow a number."""

from __future__ import annotations

import re

from rlhf_cli.reward.math.units import CJK_UNIT

HAN = "\u3005\u3007\u3400-\u9fff"
KATAKANA = "\u30a1-\u30ff"
LETTERS = f"{HAN}\u3041-\u309f{KATAKANA}"
CJK = re.compile("[\u3000-\u9fff\uff01-\uffe5]")  # also their punctuation, and full-width ASCII

# A unit or a measure word, but not the 角 of 三角形 (triangle) or the 次 of 二次函数 (quadratic function)
COUNTER = (
    rf"(?:(?:平方|立方)?(?:{CJK_UNIT})|[个個つ只隻本人名位条條张張块塊支枝件次回岁歲歳才辆輛台棵朵颗顆粒"
    r"头頭匹羽冊枚页頁箱盒袋包瓶杯份种種倍组組层層道题題双套场度点點時成割折]|ページ|通り)"
    r"(?![形星函関锥柱錐]|方程)"
)
# Words after which a number is not the value: "30 and some", "3 dozen", "half of 8", and the Japanese "is not"
CHANGES_NUMBER = re.compile(
    rf"[十万萬亿億兆几幾半打]|百(?!分)|千(?![米克瓦卡焦帕赫])|来个|ダース|(?:{COUNTER})?"
    r"(?:多(?![少いくか])|余|あまり|半|[強弱]|[或及]?以[上下内外]|未満|より[大小]|(?:では|じゃ)(?:な|ありま))"
    r"|[的の](?:倍数|一半|半分|[平立]方|[二三四五]次|[二三]乗|倒数|逆数|相反数|因数|[约約]数|绝对值|阶乘|階乗)"
)
