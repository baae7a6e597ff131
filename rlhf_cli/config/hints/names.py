"""Other names of our options: in other tools, in our other stages, and as users guess them. Values are never converted.

A name in our form, such as lora.rank, is looked up as it is, then as lora_rank, then as rank.
"""

_MODEL = (
    "model model.path model_name_or_path model_name model_path model_id model_dir base_model base_model_name_or_path"
    " pretrained_model_name_or_path pretrain sft_model_path actor_model_name_or_path policy policies models checkpoint"
    " adapter adapter_path adapter_name_or_path lora_path peft_model merge.adapter evaluate.policies"
    " merge.path evaluate.path"
)
_SAMPLES = (
    "num_generations n_samples_per_prompt group_size num_samples n_samples num_return_sequences num_responses n"
    " samples_per_prompt ppo.samples"
)
_BATCH = "batch_size batch bs global_batch_size total_batch_size effective_batch_size"
_ITERATIONS = "iterations iters num_iters max_iters max_iterations total_training_steps train.max_steps"
_REFERENCE = "ref_model ref_model_name_or_path ref_model_path reference_model"
_REWARD_MODEL = "reward_model_name_or_path reward_model_path reward_model reward_pretrain reward_path"
_KL = "beta kl_coef init_kl_coef kl_beta kl_coeff kl"

# Our options and config groups, with the names that mean the same. A stage takes the first entry that it has.
SAME = {
    "conf": "conf config recipe config_name config_file config_path cn",
    "run_dir": "output_dir output out out_dir outdir output_path save_path save_dir export_dir hydra.run.dir"
    " default_local_dir",
    "merge.base": "base base_model base_model_name_or_path model_name_or_path",
    "merge.adapter": f"{_MODEL} lora",
    "merge.base_revision": "model_revision revision",
    "merge.output_dtype": "dtype torch_dtype",
    "model.path": _MODEL,
    "evaluate.policies": _MODEL,
    "model.revision": "model_revision revision",
    "model.dtype": "torch_dtype bf16 pure_bf16 fp16 fp32 precision mixed_precision",
    "model.attn_implementation": "attention attn flash_attn use_flash_attention_2",
    "model.gradient_checkpointing": "grad_checkpointing activation_checkpointing enable_gradient_checkpointing",
    "model.quantization": "load_in_4bit quantization_bit use_qlora qlora",
    "model.compile": "torch_compile",
    "model.tokenizer.path": "tokenizer tokenizer_name tokenizer_name_or_path tokenizer_path",
    "model.trainable.last_layers": "freeze_trainable_layers",
    "model.train_vision": "freeze_vision_tower freeze_multi_modal_projector freeze_vit freeze_aligner",
    "model.processor_kwargs": "max_pixels min_pixels image_max_pixels image_min_pixels",
    "lora.enabled": "use_peft use_lora peft",
    "lora.r": "lora lora_rank lora_dim rank",
    "lora.target_modules": "lora_modules lora_target lora_targets",
    "optim.lr": "learning_rate actor_learning_rate lrate optim.rate",
    "optim.eps": "adam_epsilon adam_eps optim.epsilon",
    "optim.betas": "adam_betas adam_beta1 adam_beta2 beta1 beta2",
    "optim.weight_decay": "l2 wd",
    "optim.warmup_ratio": "lr_warmup_ratio lr_warmup_steps_ratio",
    "optim.schedule": "lr_scheduler lr_schedule scheduler",
    "optim.max_grad_norm": "max_norm grad_clip gradient_clipping clip_grad_norm grad_norm",
    "deepspeed": "deepspeed zero_stage zero deepspeed_stage accelerate_config fsdp fsdp_config",
    "data.path": "data dataset datasets dataset_name dataset_path data_path data_file data_files data_name train_file"
    " train_files train_data train_dataset train_path input input_file prompt_data prompts_file data.eval_path",
    "data.split": "dataset_train_split train_split",
    "data.eval_split": "dataset_test_split",
    "data.eval_path": "eval_dataset eval_dataset_path eval_data eval_file validation_file validation_path val_data"
    " val_file val_files val_path test_file test_path data.eval data.test",
    "data.columns": "dataset_text_field input_key output_key prompt_key chosen_key rejected_key image_key prompt_column"
    " response_column text_column image_column data.prompt data.response data.text data.chosen data.rejected",
    "data.image_dir": "media_dir image_folder image_root image_base_dir images_dir",
    "data.limit": "max_samples max_train_samples max_rows num_rows data.num_samples",
    "data.max_length": "max_length max_seq_length max_seq_len max_len seq_length seq_len cutoff_len block_size"
    " model_max_length context_length",
    "data.max_prompt_length": "prompt_max_len max_prompt_seq_len max_prompt_len",
    "data.template": "chat_template conversation_template",
    "data.chat_template_kwargs": "enable_thinking",
    "data.system_prompt": "system system_prompt system_message default_system default_system_message",
    "data.loss_on": "completion_only_loss assistant_only_loss train_on_prompt train_on_inputs pretrain_mode",
    "data.packing": "packing_samples neat_packing sample_packing",
    "generation.max_new_tokens": "max_completion_length response_length max_response_length generate_max_len max_tokens"
    " max_answer_seq_len generation.max_length",
    "generation.temperature": "temp",
    "generation.stop": "stop_strings stop_sequences",
    "generation.engine": "use_vllm vllm infer_backend generation generation.name",
    "generation.vllm.memory": "vllm_gpu_memory_utilization gpu_memory_utilization",
    "generation.vllm.tensor_parallel": "vllm_tensor_parallel_size tensor_parallel_size tensor_model_parallel_size",
    "ppo.rollout_batch_size": "train.global_batch_size",
    "raft.batch_size": "ppo.rollout_batch_size",
    "distill.batch_size": "train.global_batch_size ppo.rollout_batch_size",
    "train.global_batch_size": f"{_BATCH} train_batch_size ppo.rollout_batch_size",
    "train.micro_batch_size": "micro_batch_size micro_train_batch_size micro_batch ppo_micro_batch_size_per_gpu",
    "generation.batch_size": f"{_BATCH} micro_batch_size local_rollout_forward_batch_size micro_rollout_batch_size",
    "reward.batch_size": f"{_BATCH} micro_batch_size",
    "reward.sources": f"{_REWARD_MODEL} {_MODEL} reward rewards reward_type reward_funcs reward_func reward_function"
    " reward_fn reward_weights custom_reward_function.path reward_model.model.path",
    "train.max_steps": f"{_ITERATIONS} steps num_steps train_steps num_train_steps max_train_steps ppo.num_iterations",
    "ppo.num_iterations": _ITERATIONS,
    "raft.num_iterations": f"{_ITERATIONS} num_raft_iteration",
    "distill.num_iterations": _ITERATIONS,
    "raft.epochs": "num_train_epochs num_ppo_epochs ppo_epochs",
    "train.epochs": "num_train_epochs num_epochs n_epochs max_epochs total_epochs",
    "train.save_every": "save_steps save_interval save_freq save_strategy checkpoint_every",
    "train.eval_every": "eval_steps eval_interval test_freq",
    "train.sequence_parallel": "ulysses_sequence_parallel_size sequence_parallel_size sp_size cp_size"
    " context_parallel_size ring_attn_size",
    "train.early_stopping.patience": "early_stopping early_stopping_patience early_stopping_steps",
    "train.log_every": "logging_steps log_steps log_interval",
    "train.keep_checkpoints": "save_total_limit max_ckpt_num",
    "train.seed": "seed random_seed",
    "eval.samples_per_prompt": "num_generations_eval",
    "launch.num_processes": "nproc_per_node n_gpus_per_node num_gpus gpus launch",
    "logging.wandb": "use_wandb",
    "logging.tensorboard": "use_tensorboard",
    "logging.num_log_samples": "num_completions_to_print",
    "rm.center_coef": "center_rewards_coefficient",
    "dpo.beta": f"{_KL} pref_beta",
    "dpo.loss": "loss_type pref_loss",
    "dpo.sft_coef": "rpo_alpha pref_ftx cpo_alpha",
    "kto.beta": f"{_KL} pref_beta",
    "kto.desirable_weight": "kto_chosen_weight",
    "kto.undesirable_weight": "kto_rejected_weight",
    "ppo.kl_coef": f"{_KL} ppo.kl_ctrl.kl_coef",
    "ppo.kl_estimator": "kl_loss_type",
    "raft.kl_coef": _KL,
    "ppo.ref": f"{_REFERENCE} teacher_model_name_or_path",
    "raft.ref": _REFERENCE,
    "distill.teacher": f"{_REFERENCE} teacher_model_name_or_path teacher_model teacher_path ppo.ref",
    "ppo.samples_per_prompt": _SAMPLES,
    "generate.samples_per_prompt": _SAMPLES,
    "evaluate.samples_per_prompt": _SAMPLES,
    "ppo.ppo_epochs": "num_ppo_epochs grpo_epochs ppo.epochs raft.epochs",
    "ppo.clip_range": "epsilon epsilon_low cliprange eps_clip clip_ratio clip_ratio_low clip_eps ppo.eps ppo.clip",
    "ppo.clip_range_high": "epsilon_high eps_clip_high clip_ratio_high",
    "ppo.value_coef": "vf_coef",
    "ppo.kl_target": "ppo_target",
    "ppo.lam": "lambd gae_lambda",
    "ppo.critic": "critic_pretrain critic_model_name_or_path value_model critic.model.path",
    "ppo.critic_lr": "critic_learning_rate critic.optim.lr",
    "ppo.advantage": "advantage_estimator adv_estimator",
    "ppo.group_std": "scale_rewards norm_adv_by_std_in_grpo",
    "ppo.lag": "max_staleness",
    "ppo.ratio": "importance_sampling_level",
    "raft.top_fraction": "top_reward_percentage",
    "raft.strategy": "collection_strategy",
    "export.push_to_hub": "push_to_hub hub_model_id export_hub_model_id repo_id",
    "export.quantization": "outtype quant quantize model.quantization",
    "system": "system_prompt system_message default_system default_system_message",
    "reward": _REWARD_MODEL,
}

# Names whose value would mean something else in our closest option, by the stages in which it would; "" is all of
# them. Their errors name no option, and docs/reference/other-tools.md explains each.
DIFFERENT = {
    "": "per_device_train_batch_size gradient_accumulation_steps val_size dataset_probs lr_scheduler_type warmup_steps"
    " lr_warmup_steps finetuning_type mask_history",
    "ppo grpo raft distill": "batch_size rollout.batch_size train_batch_size rollout_batch_size ppo_mini_batch_size"
    " generation_batch_size steps_per_generation max_steps save_steps eval_steps total_episodes num_episodes max_epochs"
    " max_length max_seq_length max_len cutoff_len max_tool_calling_iterations",
    "ppo grpo": "global_batch_size total_batch_size cliprange_value value_clip loss_type loss_agg_mode"
    " mask_truncated_completions missing_eos_penalty kl_loss_coef use_kl_loss use_kl_in_reward"
    " vllm_importance_sampling_mode rollout_is_threshold rollout_rs_threshold",
    "grpo": "num_iterations beta epsilon clip_ratio eps_clip",
    "raft": "num_generations",
    "dpo kto": "max_completion_length",
    "distill": "beta lmbda",
}

# What to say about names that have no option here.
ABSENT = {
    "not needed": "do_train overwrite_output_dir overwrite_cache remove_unused_columns dataset_num_proc plot_loss"
    " preprocessing_num_workers dataloader_num_workers dataloader_pin_memory logging_strategy logging_first_step"
    " log_level save_safetensors save_only_model gradient_checkpointing_kwargs lora_task_type tf32 logging_dir"
    " ddp_find_unused_parameters ddp_timeout local_rank use_liger_kernel padding_free pad_to_multiple_of disable_tqdm"
    " per_device_eval_batch_size eval_accumulation_steps disable_dropout ds3_gather_for_generation vllm_mode"
    " enable_liger_kernel log_completions packing_strategy export_device export_legacy_format precompute_ref_log_probs"
    " run_name eval_batch_size dataloader_persistent_workers dataloader_prefetch_factor ddp_backend use_cache"
    " save_on_each_node log_on_each_node torch_empty_cache_steps precompute_ref_batch_size vllm_enable_sleep_mode",
    "no equivalent": "neftune_noise_alpha sync_ref_model ref_model_mixup_alpha ref_model_sync_steps entropy_coef delta"
    " top_entropy_quantile repetition_penalty min_p num_beams lora_modules_to_save lora_target_parameters streaming"
    " dataset_streaming use_bnb_nested_quant activation_offloading label_smoothing_factor loraplus_lr_ratio data_seed"
    " group_by_length use_weighting ld_alpha f_divergence_type metric_for_best_model entropy_coeff load_in_8bit"
    " load_best_model_at_end greater_is_better auto_find_batch_size truncation_mode shuffle_dataset eos_token pad_token"
    " vllm_server_base_url vllm_server_host vllm_server_port",
    "the optimizer is always AdamW": "optim optimizer",
    "append it to data.path, as in NAME:CONFIG": "dataset_config dataset_config_name",
    "`rlhf export` uploads a finished run": "push_to_hub hub_model_id",
    "the same command resumes a run": "resume_from_checkpoint load_checkpoint",
    "a run evaluates if it has held-out rows": "eval_strategy evaluation_strategy do_eval",
    "each tracker has a switch, such as logging.wandb": "report_to",
    "the token is read from HF_TOKEN or `hf auth login`": "hub_token hf_token token hf_hub_token",
    "HF_HOME sets the directory of downloads": "cache_dir",
    "a GPU is used if one is visible; CUDA_VISIBLE_DEVICES selects it": "device device_map use_cpu no_cuda",
}

SECTIONS = {
    "data": "dataset datasets",
    "train": "training trainer",
    "optim": "optimizer optimiser scheduler",
    "lora": "peft adapter",
    "model": "policy actor",
    "generation": "gen sampling rollout",
    "logging": "log",
    "ppo": "grpo algorithm",
}

# Names that say too little to identify an option even when they stand alone.
VAGUE = "name type enabled json train dropout action window coef"
# Last parts of keys that say too little to identify an option in another section.
GENERIC = (
    f"{VAGUE} path mode format url model prompt timeout python memory reference quantization batch_size max_length"
    " max_tokens clip ratio loss revision num_prompts shuffle system system_prompt system_message"
)
