"""Other names of our options: in TRL, transformers, LLaMA-Factory, OpenRLHF and DeepSpeed-Chat, in our other stages,
and as users guess them. Names whose values need converting are in `values.py`, `batches.py` and `mismatch.py`.
"""

MODEL_NAMES = (
    "model model.path model_name_or_path model_name model_path model_id model_dir base_model base_model_name_or_path"
    " pretrained_model_name_or_path pretrain sft_model_path actor_model_name_or_path policy policies models checkpoint"
    " adapter adapter_path adapter_name_or_path lora_path peft_model merge.adapter evaluate.policies"
    " merge.path evaluate.path"
)
DATA_NAMES = (
    "data dataset datasets dataset_name dataset_path data_path data_file data_files data_name train_file train_files"
    " train_data train_dataset train_path input input_file prompt_data prompts_file"
)
_SAMPLES = (
    "num_generations n_samples_per_prompt group_size num_samples n_samples num_return_sequences num_responses n"
    " samples_per_prompt ppo.samples"
)
_BATCH = "batch_size batch bs train_batch_size global_batch_size total_batch_size effective_batch_size"
_REFERENCE = "ref_model ref_model_name_or_path ref_model_path reference_model"
_KL = "kl_coef init_kl_coef kl_beta kl_coeff kl_penalty kl"

# Options with the same meaning and the same values. A name can have several, of which a stage takes the first that it
# has. A name in our form, such as lora.rank, is looked up as it is, then as lora_rank, then as rank.
SAME = {
    "run_dir": "output_dir output out out_dir outdir output_path save_path save_dir export_dir hydra.run.dir",
    "model.revision": "model_revision revision",
    "model.attn_implementation": "attention attn",
    "model.gradient_checkpointing": "grad_checkpointing activation_checkpointing",
    "model.compile": "torch_compile",
    "model.tokenizer.path": "tokenizer tokenizer_name tokenizer_name_or_path tokenizer_path",
    "model.trainable.last_layers": "freeze_trainable_layers",
    "merge.adapter": "lora",
    "merge.base": "base",
    "merge.base_revision": "model_revision revision",
    "lora.r": "lora_rank lora_dim rank",
    "lora.target_modules": "lora_modules",
    "optim.lr": "learning_rate actor_learning_rate lrate optim.rate",
    "optim.eps": "adam_epsilon adam_eps optim.epsilon",
    "optim.betas": "adam_betas",
    "optim.weight_decay": "l2 wd",
    "optim.warmup_ratio": "lr_warmup_ratio",
    "optim.max_grad_norm": "max_norm grad_clip gradient_clipping clip_grad_norm grad_norm",
    "data.path": "data.eval_path",
    "data.split": "dataset_train_split train_split",
    "data.eval_split": "dataset_test_split",
    "data.eval_path": "eval_dataset eval_dataset_path eval_data eval_file validation_file validation_path val_data"
    " val_file val_path test_file test_path data.eval data.test",
    "data.image_dir": "media_dir image_folder image_root image_base_dir images_dir",
    "data.limit": "max_samples max_train_samples max_rows num_rows data.num_samples",
    "data.max_length": "max_length max_seq_length max_seq_len max_len seq_length seq_len cutoff_len block_size"
    " model_max_length context_length",
    "data.max_prompt_length": "prompt_max_len max_prompt_seq_len max_prompt_len",
    "data.system_prompt": "system system_prompt system_message default_system default_system_message",
    "data.packing": "packing_samples neat_packing sample_packing",
    "generation.max_new_tokens": "max_completion_length response_length max_response_length generate_max_len max_tokens"
    " max_answer_seq_len generation.max_length",
    "generation.temperature": "temp",
    "generation.stop": "stop_strings stop_sequences",
    "generation.vllm.memory": "vllm_gpu_memory_utilization gpu_memory_utilization",
    "generation.vllm.tensor_parallel": "vllm_tensor_parallel_size tensor_parallel_size",
    "ppo.rollout_batch_size": _BATCH,
    "distill.batch_size": f"{_BATCH} ppo.rollout_batch_size",
    "train.global_batch_size": f"{_BATCH} ppo.rollout_batch_size",
    "train.micro_batch_size": "micro_batch_size micro_train_batch_size micro_batch",
    "generation.batch_size": f"{_BATCH} micro_batch_size local_rollout_forward_batch_size micro_rollout_batch_size",
    "reward.batch_size": f"{_BATCH} micro_batch_size",
    "train.sequence_parallel": "ulysses_sequence_parallel_size sequence_parallel_size sp_size cp_size"
    " context_parallel_size ring_attn_size",
    "train.early_stopping.patience": "early_stopping early_stopping_patience early_stopping_steps",
    "train.log_every": "logging_steps log_steps log_interval",
    "train.keep_checkpoints": "save_total_limit max_ckpt_num",
    "train.seed": "seed random_seed",
    "launch.num_processes": "nproc_per_node num_gpus gpus",
    "logging.wandb": "use_wandb",
    "logging.tensorboard": "use_tensorboard",
    "logging.num_log_samples": "num_completions_to_print",
    "environment.factory": "environment_factory",
    "rm.center_coef": "center_rewards_coefficient",
    "dpo.beta": f"{_KL} pref_beta",
    "dpo.sft_coef": "rpo_alpha pref_ftx cpo_alpha",
    "kto.beta": f"{_KL} pref_beta",
    "kto.desirable_weight": "kto_chosen_weight",
    "kto.undesirable_weight": "kto_rejected_weight",
    "ppo.kl_coef": _KL,
    "raft.kl_coef": _KL,
    "ppo.ref": f"{_REFERENCE} teacher_model_name_or_path",
    "raft.ref": _REFERENCE,
    "distill.teacher": f"{_REFERENCE} teacher_model_name_or_path teacher_model teacher_path ppo.ref",
    "ppo.samples_per_prompt": _SAMPLES,
    "generate.samples_per_prompt": _SAMPLES,
    "evaluate.samples_per_prompt": _SAMPLES,
    "ppo.ppo_epochs": "num_ppo_epochs grpo_epochs ppo.epochs raft.epochs",
    "raft.epochs": "num_ppo_epochs ppo_epochs",
    "ppo.clip_range": "epsilon epsilon_low cliprange eps_clip clip_ratio clip_eps ppo.eps ppo.clip",
    "ppo.clip_range_high": "epsilon_high eps_clip_high",
    "ppo.value_clip_range": "cliprange_value value_clip",
    "ppo.value_coef": "vf_coef",
    "ppo.kl_target": "ppo_target",
    "ppo.lam": "lambd gae_lambda",
    "ppo.critic": "critic_pretrain critic_model_name_or_path value_model",
    "ppo.critic_lr": "critic_learning_rate critic.optim.lr",
    "ppo.advantage": "advantage_estimator",
    "raft.top_fraction": "top_reward_percentage",
    "export.push_to_hub": "hub_model_id export_hub_model_id repo_id",
    "export.quantization": "outtype quant quantize model.quantization",
    "system": "system_prompt system_message default_system default_system_message",
}

# What an option needs in order to take effect, by the start of its key.
NEEDS = {
    "lora.": {"lora.enabled": "true"},
    "model.arch.": {"model.init": "scratch"},
    "model.trainable.last_layers": {"model.trainable.mode": "last_layers"},
    "model.trainable.patterns": {"model.trainable.mode": "patterns"},
    "model.trainable.lisa_": {"model.trainable.mode": "lisa"},
    "generation.vllm.": {"generation.engine": "vllm"},
    "ppo.importance_cap": {"generation.engine": "vllm"},
    "dpo.simpo_gamma": {"dpo.loss": "simpo"},
    "ppo.kl_target": {"ppo.kl_controller": "adaptive"},
    "ppo.kl_horizon": {"ppo.kl_controller": "adaptive"},
    "logging.wandb_project": {"logging.wandb": "true"},
    "logging.mlflow_experiment": {"logging.mlflow": "true"},
    "logging.trackio_project": {"logging.trackio": "true"},
}

SECTIONS = {
    "data": "dataset datasets",
    "train": "training trainer",
    "optim": "optimizer optimiser scheduler",
    "lora": "peft adapter",
    "model": "policy actor",
    "generation": "gen sampling rollout",
    "logging": "log",
}

# Options that the user can drop without changing the result, with the reason if it is not obvious.
UNNEEDED = {
    "": "do_train overwrite_output_dir overwrite_cache remove_unused_columns dataset_num_proc plot_loss logging_dir"
    " preprocessing_num_workers dataloader_num_workers dataloader_pin_memory logging_strategy logging_first_step"
    " log_level save_safetensors save_only_model gradient_checkpointing_kwargs lora_task_type tf32"
    " ddp_find_unused_parameters ddp_timeout local_rank use_liger_kernel padding_free pad_to_multiple_of disable_tqdm"
    " per_device_eval_batch_size eval_accumulation_steps disable_dropout ds3_gather_for_generation vllm_mode"
    " enable_liger_kernel log_completions packing_strategy export_device export_legacy_format"
    " run_name eval_batch_size dataloader_persistent_workers dataloader_prefetch_factor ddp_backend use_cache"
    " save_on_each_node log_on_each_node torch_empty_cache_steps precompute_ref_batch_size vllm_enable_sleep_mode",
    "the same command resumes a run": "resume_from_checkpoint load_checkpoint",
    "the reference log-probabilities are always computed first": "precompute_ref_log_probs",
    "it is read from HF_TOKEN or `hf auth login`": "hub_token hf_token token hf_hub_token",
    "a GPU is used if one is visible; CUDA_VISIBLE_DEVICES selects it": "device device_map use_cpu no_cuda",
}

# Features that rlhf lacks, with the closest thing that it has.
UNSUPPORTED = {
    "": "neftune_noise_alpha sync_ref_model ref_model_mixup_alpha ref_model_sync_steps entropy_coef delta"
    " top_entropy_quantile repetition_penalty min_p num_beams lora_modules_to_save lora_target_parameters streaming"
    " dataset_streaming use_bnb_nested_quant activation_offloading label_smoothing_factor loraplus_lr_ratio data_seed"
    " group_by_length use_weighting ld_alpha f_divergence_type metric_for_best_model"
    " load_best_model_at_end greater_is_better auto_find_batch_size truncation_mode shuffle_dataset",
    "rlhf starts its own vLLM on the training GPUs": "vllm_server_base_url vllm_server_host vllm_server_port",
    "the tokenizer's special tokens are used": "eos_token pad_token stop_token stop_token_id",
    "4-bit training is lora=qlora": "load_in_8bit",
    "sharding uses DeepSpeed ZeRO, e.g. deepspeed=zero3": "fsdp fsdp_config",
    "give the path of the file itself as data.path": "dataset_dir",
}

# Names that say too little to identify an option even when they stand alone.
VAGUE = "name type enabled json train dropout action window coef"
# Last parts of keys that say too little to identify an option in another section.
GENERIC = (
    f"{VAGUE} path mode format url model prompt timeout python memory reference quantization batch_size max_length"
    " max_tokens clip ratio loss revision num_prompts system system_prompt system_message"
)
