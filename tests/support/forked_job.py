"""Start the ranks of a job as forked processes, which a test may disturb or kill."""

import os
from multiprocessing.connection import wait

from rlhf_cli.distributed import process
from rlhf_cli.launch import worker
from rlhf_cli.runs.directory import freeze
from tests.support.ranks import fork_context
from tests.support.stage_cases import compose, quick


def be_rank(run_dir, rank, world_size, disturb=None, *arguments):
    os.environ |= {"RANK": str(rank), "LOCAL_RANK": str(rank), "WORLD_SIZE": str(world_size)}
    os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0", process.STORE_VARIABLE: str(run_dir / ".store")}
    if disturb is not None:
        disturb(run_dir, *arguments)
    with quick(plots=False):
        worker.main([str(run_dir / "config.yaml")])


def start(run_dir, stage, words, world_size, *disturbance):
    """Start forked ranks once, as an agent would. Returns the first failure report, if there is one."""
    freeze(run_dir, compose(stage, tuple(words)).values | {"run_dir": str(run_dir)})
    process.clear_records(run_dir)
    (run_dir / ".store").unlink(missing_ok=True)
    arguments = [(run_dir, rank, world_size, *disturbance) for rank in range(world_size)]
    ranks = [fork_context().Process(target=be_rank, args=args) for args in arguments]
    for rank in ranks:
        rank.start()
    has_ended = wait([rank.sentinel for rank in ranks], timeout=240)
    for rank in ranks:
        rank.kill()
        rank.join()
    assert has_ended
    return next(iter(process.read_failures(run_dir)), None)
