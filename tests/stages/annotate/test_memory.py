"""The memory of a study with long responses."""

from rlhf_cli.common.files import write_rows
from rlhf_cli.options.schema import AnnotationConfig
from rlhf_cli.stages.annotate.study import ITEMS, Item, ShownResponse, Study
from rlhf_cli.store.layout import ALL_RESPONSES
from tests.support.memory import peak_bytes


def test_each_text_is_held_once(tmp_path):
    items = [Item(f"Q{n}", [ShownResponse(f"{n}{side:10000}", "p", None) for side in "ab"]) for n in range(200)]
    for name in (ITEMS, ALL_RESPONSES):
        write_rows(tmp_path / name, [item._asdict() for item in items])
    assert peak_bytes(Study, tmp_path, AnnotationConfig()) < 1.5 * 200 * 2 * 10_000
