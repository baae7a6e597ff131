"""The null device computes what a CPU does, and rejects what a GPU rejects. The other tests here rely on that."""

import sys

import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F

from tests.support.null_cuda.node import GIB
from tests.support.null_runs import call, run


def check_rules():
    with pytest.raises(RuntimeError, match="same device"):
        torch.ones(3, device="cuda") + torch.ones(3)
    with pytest.raises(RuntimeError, match="same device"):
        torch.ones(3, device="cuda").masked_select(torch.ones(3, dtype=torch.bool))
    assert torch.empty(3, device="cuda").isnan().all()

    pinned = torch.zeros(3, pin_memory=True)
    pinned.copy_(torch.ones(3, device="cuda"), non_blocking=True)
    assert pinned.tolist() == [0, 0, 0]
    torch.cuda.synchronize()
    assert pinned.tolist() == [1, 1, 1]

    state = torch.cuda.get_rng_state()
    first = torch.rand(3, device="cuda")
    second = torch.rand(3, device="cuda")
    torch.cuda.set_rng_state(state)
    assert torch.rand(3, device="cuda").tolist() == first.tolist() != second.tolist()

    with pytest.raises(torch.OutOfMemoryError):
        torch.empty(2 * GIB, dtype=torch.uint8, device="cuda")
    with pytest.raises(RuntimeError, match="allocate"):
        torch.empty(7 * GIB, dtype=torch.uint8)

    inputs = torch.zeros(3, device="cuda")
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        outputs = inputs + 1
    inputs.fill_(4)
    graph.replay()
    assert outputs.tolist() == [5, 5, 5]
    with pytest.raises(RuntimeError, match="capture"), torch.cuda.graph(torch.cuda.CUDAGraph()):
        inputs.sum().item()


def test_devices_copies_generators_memory_and_graphs(null_node):
    call(null_node._replace(gpu_bytes=GIB), check_rules)


def attention_errors():
    """Return the relative errors of the output and the gradients, for each kernel of SDPA."""
    torch.manual_seed(0)
    query, upstream = torch.randn(2, 2, 4, 9, 16).bfloat16()
    key, value = torch.randn(2, 2, 2, 9, 16).bfloat16()
    mask = (torch.rand(9, 9) < 0.5) | torch.eye(9, dtype=torch.bool)

    def attend(device, dtype, has_mask):
        tensors = [tensor.to(device, dtype).requires_grad_() for tensor in (query, key, value)]
        if has_mask:  # that kernel takes no grouped heads
            repeated = [tensor.repeat_interleave(2, 1) for tensor in tensors[1:]]
            output = F.scaled_dot_product_attention(tensors[0], *repeated, mask.to(device))
        else:
            output = F.scaled_dot_product_attention(*tensors, is_causal=True, enable_gqa=True)
        results = output, *torch.autograd.grad(output, tensors, upstream.to(device, dtype))
        return torch.cat([result.flatten() for result in results]).float().cpu()

    torch.backends.cuda.enable_cudnn_sdp(False)
    pairs = [(attend("cuda", torch.bfloat16, masked), attend("cpu", torch.float32, masked)) for masked in (False, True)]
    return [((found - expected).norm() / expected.norm()).item() for found, expected in pairs]


def test_attention_equals_that_of_the_cpu(null_node):
    assert max(call(null_node, attention_errors)) < 0.01
    kernels = {f"_scaled_dot_product_{name}_attention_backward" for name in ("flash", "efficient")}
    assert kernels <= set(null_node.events.read_text().split())


def check_collectives():
    """Of three ranks. In the end, they disagree on a size."""
    dist.init_process_group("nccl")
    rank = dist.get_rank()
    torch.cuda.set_device(rank)
    for dtype in torch.bfloat16, torch.float32, torch.int64:
        own = (torch.arange(3) + 10 * rank).to("cuda", dtype)
        result = torch.empty_like(own)
        dist.all_to_all_single(result, own)
        assert result.tolist() == [rank, 10 + rank, 20 + rank]
        dist.reduce_scatter_tensor(result[:1], own)
        assert result[0] == 30 + 3 * rank
        dist.all_gather_into_tensor(result, own[:1])
        assert result.tolist() == [0, 10, 20]
        dist.all_reduce(own, dist.ReduceOp.MAX)
        assert own.tolist() == [20, 21, 22]
    pair = dist.new_group([1, 2])  # torch 2.16 splits the communicator
    if rank:
        dist.all_gather_into_tensor(result[:2], torch.tensor([rank], device="cuda"), group=pair)
        assert result[:2].tolist() == [1, 2]
    print(f"rank {rank} agrees", flush=True)
    dist.all_reduce(torch.ones(1 + rank, device="cuda"))


def test_collectives(null_node):
    program = f"import {__name__} as test; test.check_collectives()"
    torchrun = ["torchrun", "--nproc-per-node=3", "--master-addr=127.0.0.1", "--no-python"]
    output = run(null_node._replace(num_gpus=3), [*torchrun, sys.executable, "-c", program], exit_code=1)
    assert output.count(" agrees") == 3, output
    assert "the ranks' collectives differ" in output
