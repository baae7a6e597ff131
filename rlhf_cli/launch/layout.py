"""Who runs where: the nodes (machines) of a job and the ranks on each, decided before any process is started."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from functools import cache
from pathlib import Path
from typing import Literal, NamedTuple

from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.node.gpus import visible_gpus
from rlhf_cli.options.schema import LaunchConfig

# Where one command is started on every node, these describe the job: the variables of Kubeflow's training operator,
# SkyPilot's, and what scripts use.
NUM_NODES = ("PET_NNODES", "SKYPILOT_NUM_NODES")
NODE_RANK = ("PET_NODE_RANK", "SKYPILOT_NODE_RANK", "NODE_RANK")
MASTER_ADDR = ("PET_MASTER_ADDR", "SKYPILOT_NODE_IPS", "MASTER_ADDR")
MASTER_PORT = ("PET_MASTER_PORT", "MASTER_PORT")


class Layout(NamedTuple):
    """how: what starts the agents of the nodes; ranks: on each node; hosts: names of the nodes, for ssh only.

    node: rank of this node where the same command runs on every one, else 0. master_addr, master_port: of rank 0, as
    far as they are given; "" and 0 where the nodes find them.
    """

    how: Literal["local", "ssh", "slurm"]
    ranks: list[int]
    hosts: list[str] = []
    node: int = 0
    master_addr: str = ""
    master_port: int = 0

    @property
    def same_command(self) -> bool:
        """Whether the user or a scheduler has started this command on every node."""
        return self.how == "local" and len(self.ranks) > 1


def layout(launch: LaunchConfig | None) -> Layout:
    """Place the ranks on a hostfile's nodes, a Slurm allocation, or the nodes that run this command.

    Args:
        launch: None for a stage that is one process, on the first node.

    Raises:
        ConfigError: The options do not fit the hostfile or the environment.
    """
    if "TORCHELASTIC_RUN_ID" in os.environ:
        advice = "run it once on each node without torchrun, and on several set launch.nodes and launch.node_rank"
        raise _problem("launcher", f"torchrun has started this command, but rlhf starts the ranks itself; {advice}")
    tasks = _copies_started_by_srun()
    if tasks > 1 and (launch is None or launch.nodes == "auto"):
        advice = "run it without srun: rlhf starts the ranks on all nodes itself"
        raise _problem("launcher", f"srun has started this command {tasks} times; {advice}")
    if launch is None:
        nodes, node = _same_command(LaunchConfig())
        return Layout("local", [1] + [0] * (nodes - 1), node=node)
    address = "" if launch.master_addr == "auto" else launch.master_addr
    port = 0 if launch.master_port == "auto" else launch.master_port
    if launch.launcher == "ssh" or launch.hostfile:
        ranks = _ranks_by_host(launch)
        return Layout("ssh", list(ranks.values()), hosts=list(ranks), master_addr=address, master_port=port)
    if _uses_slurm(launch):
        return Layout("slurm", [_slurm_ranks(launch)] * _allocated_nodes(), master_addr=address, master_port=port)
    nodes, node = _same_command(launch)
    if nodes > 1:
        address = address or _variable(MASTER_ADDR)
        port = port or int(_variable(MASTER_PORT) or 0)
    return Layout("local", [num_processes(launch)] * nodes, node=node, master_addr=address, master_port=port)


def _ranks_by_host(launch: LaunchConfig) -> dict[str, int]:
    """Return the number of ranks on each node of the hostfile. Raises ConfigError if a node has too few slots."""
    slots = _read_hostfile(Path(str(launch.hostfile)).expanduser())
    num_ranks = launch.num_processes
    if num_ranks == "auto":
        return slots
    if too_small := [f"{host} slots={number}" for host, number in slots.items() if number < num_ranks]:
        raise _problem("num_processes", f"{num_ranks} ranks per node, but {launch.hostfile} has {', '.join(too_small)}")
    return dict.fromkeys(slots, num_ranks)


def _uses_slurm(launch: LaunchConfig) -> bool:
    if launch.launcher == "auto":
        return launch.nodes == "auto" and _allocated_nodes() > 1
    return launch.launcher == "slurm"


def _copies_started_by_srun() -> int:
    """How many times srun has started this command. In the shell of `srun --pty`, only task 0 has a terminal, so a
    command typed there runs once, whatever the number of tasks."""
    if "SLURM_PTY_PORT" in os.environ and os.environ.get("SLURM_PROCID", "0") == "0":
        return 1
    return int(os.environ.get("SLURM_STEP_NUM_TASKS", "1"))


def _problem(option: str, message: str) -> ConfigError:
    return ConfigError([Problem(f"launch.{option}", message)])


def _variable(names: tuple[str, ...]) -> str:
    """The first word of the first of these environment variables that is set, or nothing."""
    return next((os.environ[name].split()[0] for name in names if os.environ.get(name, "").strip()), "")


def _same_command(launch: LaunchConfig) -> tuple[int, int]:
    """Number of nodes that run this command, and the rank of this one."""
    given = _variable(NUM_NODES) or "1"
    nodes = launch.nodes if launch.nodes != "auto" else int(given) if given.isdecimal() else 0
    rank = str(launch.node_rank) if launch.node_rank != "auto" else _variable(NODE_RANK) or ("0" if nodes == 1 else "")
    if not nodes:
        raise _problem("nodes", f"{NUM_NODES[0]} is {given!r}; allowed: a fixed number of nodes")
    if not (rank.isdecimal() and int(rank) < nodes):
        message = f"is {rank or 'not set'}; each of the {nodes} nodes needs its own rank, 0 to {nodes - 1}"
        raise _problem("node_rank", f"{message} (also read from {', '.join(NODE_RANK)})")
    return nodes, int(rank)


def _read_hostfile(path: Path) -> dict[str, int]:
    """Slots by host, in the order of the file (`node1 slots=8`, # starts a comment).

    Raises ConfigError that names file and line.
    """
    form = "NAME slots=NUMBER_OF_RANKS"
    if not path.is_file():
        raise _problem("hostfile", f"{path} is not a file; expected one line per node: {form}")
    slots: dict[str, int] = {}
    for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), start=1):
        entry = line.split("#", 1)[0].strip()
        if not entry:
            continue
        match = re.fullmatch(r"([^\s-]\S*)\s+slots=([1-9]\d*)", entry)
        if match is None:
            raise _problem("hostfile", f"{path}:{number}: got {entry!r}; allowed: {form}")
        if match[1] in slots:
            raise _problem("hostfile", f"{path}:{number}: {match[1]} is listed twice; expected one line per node")
        slots[match[1]] = int(match[2])
    if not slots:
        raise _problem("hostfile", f"{path} lists no node; expected one line per node: {form}")
    return slots


def _allocated_nodes() -> int:
    """Nodes of the Slurm allocation we are in; 0 outside of one."""
    return int(os.environ.get("SLURM_NNODES", "1")) if "SLURM_JOB_ID" in os.environ else 0


def _slurm_ranks(launch: LaunchConfig) -> int:
    """Ranks on each node of the allocation: as asked for, else its GPUs, else its tasks, else one.

    Raises ConfigError outside of an allocation, or when it is too small.
    """
    if not _allocated_nodes():
        raise _problem("launcher", "slurm works inside an allocation only (sbatch or salloc); SLURM_JOB_ID is not set")
    tasks = os.environ.get("SLURM_NTASKS_PER_NODE", "")
    if launch.num_processes != "auto":
        ranks = launch.num_processes
    else:
        _check_even_gpus()
        ranks = slurm_gpus() or (int(tasks) if tasks.isdecimal() else max(1, visible_gpus()))
    if 0 < (cpus := slurm_cpus()) < ranks:
        wrong = f"{ranks} ranks per node, but the allocation has only {cpus} CPUs per node"
        options = f"--ntasks-per-node={ranks} --cpus-per-task=12 (or as many CPUs as a node has per rank)"
        raise _problem("num_processes", f"{wrong}; ask sbatch for {options}, or for --exclusive")
    return ranks


def _check_even_gpus() -> None:
    """Raise ConfigError if `sbatch --gpus=N` was spread unevenly: every node must run the same number of ranks."""
    requested = os.environ.get("SLURM_GPUS", "")  # "16", "a100:16" or "a100:8,h100:8"
    total = sum(int(count) for count in re.findall(r"(?:^|[:,])(\d+)(?=,|$)", requested))
    nodes = _allocated_nodes()
    # The nodes may hold more than was requested: --exclusive allocates all of their GPUs.
    if total and 0 < slurm_gpus() * nodes < total:
        wrong = f"the {total} GPUs of this job are spread unevenly over {nodes} nodes (this one has {slurm_gpus()})"
        raise _problem("launcher", f"{wrong}; request them with --gpus-per-node instead of --gpus")


def slurm_cpus() -> int:
    """CPUs on each node of the allocation, where it has the fewest; 0 when Slurm does not tell."""
    listed = os.environ.get("SLURM_JOB_CPUS_PER_NODE") or os.environ.get("SLURM_CPUS_ON_NODE", "")
    return min(map(int, re.findall(r"(?:^|,)(\d+)", listed)), default=0)  # "96(x2),64": two nodes of 96, one of 64


def slurm_gpus() -> int:
    """GPUs on each node of the allocation."""
    known = os.environ.get("SLURM_GPUS_ON_NODE", "")
    if not known and "SLURMD_NODENAME" not in os.environ and shutil.which("srun"):
        known = _gpus_on_a_node(os.environ["SLURM_JOB_ID"], os.environ.get("SLURM_NTASKS_PER_NODE", "1"))
    return int(known) if known.isdecimal() else 0


@cache
def _gpus_on_a_node(job: str, tasks: str) -> str:
    """On the login node salloc does not set the number of GPUs; a task on a node of the allocation has it."""
    ask = ["srun", f"--jobid={job}", "--nodes=1", f"--ntasks={tasks}", "--overlap", "--input=none"]
    done = subprocess.run([*ask, "printenv", "SLURM_GPUS_ON_NODE"], capture_output=True, text=True, check=False)
    return done.stdout.partition("\n")[0]


def num_processes(launch: LaunchConfig) -> int:
    """Ranks on this machine: as asked for, or one for each visible GPU, or one on CPU.

    Raises ConfigError when there are GPUs, but fewer than the ranks asked for.
    """
    gpus = visible_gpus()
    if launch.num_processes == "auto":
        return max(1, gpus)
    if 0 < gpus < launch.num_processes:
        wrong = f"{launch.num_processes} ranks need as many GPUs, {gpus} are visible"
        choice = "CUDA_VISIBLE_DEVICES selects GPUs; set it to '' to run any number of ranks on CPU"
        raise _problem("num_processes", f"{wrong}; allowed: 1 to {gpus}, or auto ({choice})")
    return launch.num_processes


def threads_per_rank(ranks: int, cpus: Path = Path("/sys/devices/system/cpu")) -> int:
    """Cores for each rank: those this process may use, hyper-threads of one core counted once, as torch does."""
    allowed = os.sched_getaffinity(0)
    siblings = [cpus / f"cpu{cpu}" / "topology" / "thread_siblings_list" for cpu in allowed]
    cores = {path.read_text() for path in siblings if path.exists()}
    return max(1, (len(cores) or len(allowed)) // ranks)
