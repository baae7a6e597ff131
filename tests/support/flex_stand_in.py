"""A stand-in for FlexAttention's GPU kernel. Unlike torch's eager version, it reads only the blocks that are listed."""

import torch
from torch.nn.attention.flex_attention import AuxOutput


def flex_attention(query, key, value, score_mod, block_mask, scale, **_):
    """For one block of queries (B, H, M, D), and keys and values (1, H, S, D) that the batch shares."""
    query_block, key_block = block_mask.BLOCK_SIZE
    assert query.shape[2] <= query_block
    assert block_mask.kv_num_blocks.dtype == block_mask.kv_indices.dtype == torch.int32
    sizes = *query.shape[:3], block_mask.kv_indices.shape[3] * key_block
    batch, head, row, place = (torch.arange(size, device=query.device) for size in sizes)
    slots = block_mask.kv_indices[:, 0, 0].long().index_select(1, place // key_block) * key_block + place % key_block
    is_listed = place // key_block < block_mask.kv_num_blocks[..., None]
    indices = batch[:, None, None, None], head[:, None, None], row[:, None], slots[:, None, None]
    keys, values = (states[0][:, slots].transpose(0, 1).float() for states in (key, value))
    scores = score_mod(query.float() @ keys.mT * scale, *indices)
    scores = scores.masked_fill(~(is_listed & block_mask.mask_mod(*indices)), -torch.inf)
    weights = torch.ops.aten._safe_softmax(scores, -1)
    return (weights @ values).to(query.dtype), AuxOutput(lse=scores.logsumexp(-1))
