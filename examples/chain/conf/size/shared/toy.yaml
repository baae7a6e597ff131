# @package _global_
# What the sizes tiny and small share: a model and a tokenizer from scratch, for short conversations.
defaults:
  - /base@_global_
  - /data: hh

vars:
  brevity_weight: 2.5 # of ../../experiment/brief.yaml; at size=small, 1.5 hardly shortens and 4 collapses

stages:
  sft:
    model:
      init: scratch
      tokenizer: {train: bpe, vocab_size: 768}
    data: {max_length: 96}
    generation: {max_new_tokens: 32}
    optim: {lr: 3.0e-3}
  rm:
    data: {max_length: 256}
    optim: {lr: 2.0e-3}
  ppo:
    generation: {max_new_tokens: 32}
    reward: {normalize: true}
    optim: {lr: 3.0e-4}
  raft:
    generation: {max_new_tokens: 32}
    reward: {normalize: true}
    optim: {lr: 3.0e-4}
