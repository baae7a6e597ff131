"""The ranks serialize the groups of an iteration together."""

from itertools import islice
from unittest import mock

import pytest

from rlhf_cli.distributed.ranks import gather_objects
from rlhf_cli.training.rl import samples


@pytest.mark.distributed
def test_ranks_stay_in_step_however_much_rank_0_reads(ranks):
    groups = samples.consecutive_groups([7, 7, 3, 7, 1, 1, 2])
    expected = [([0, 1], 0), ([2], 1), ([3], 0), ([4, 5], 1), ([6], 0)]
    with mock.patch.object(samples, "GROUPS_AT_ONCE", 2):
        for count in (0, 3, 5):
            with samples.serialized_by_ranks(lambda group: (group, ranks.rank), groups) as stream:
                if ranks.is_main:
                    assert list(islice(stream, count)) == expected[:count]
            assert gather_objects(ranks.rank) == [0, 1]
