"""An override keeps a backslash, so a stop string that was meant to have a line break gets a warning."""

import pytest

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.ignored import request_warnings


@pytest.mark.parametrize(("text", "keys"), [("\\ndef", ["generation.stop"]), ("\ndef", [])])
def test_only_an_escaped_line_break_is_named(text, keys):
    composed = compose_stage("generate", [f'generation.stop=["{text}"]'])
    assert composed.config.generation.stop == [text]
    assert [warning.key for warning in request_warnings(composed.config, composed.origin.merged.own_values)] == keys
