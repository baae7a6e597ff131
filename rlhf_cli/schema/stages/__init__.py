"""The config class and the description of each stage."""

from rlhf_cli.schema.stages.base import StageInfo
from rlhf_cli.schema.stages.conversion import ExportConfig, MergeLoraConfig
from rlhf_cli.schema.stages.distill import DistillConfig
from rlhf_cli.schema.stages.dpo import DpoConfig
from rlhf_cli.schema.stages.inference import AnnotateConfig, EvaluateConfig, GenerateConfig, ScoreConfig
from rlhf_cli.schema.stages.kto import KtoConfig
from rlhf_cli.schema.stages.ppo import PpoConfig
from rlhf_cli.schema.stages.raft import RaftConfig
from rlhf_cli.schema.stages.rm import RmConfig
from rlhf_cli.schema.stages.sft import SftConfig

_STAGES = (
    StageInfo(
        "sft",
        SftConfig,
        "supervised fine-tuning (full, LoRA, QLoRA, LISA), or pretraining from scratch",
    ),
    StageInfo("rm", RmConfig, "train a reward model on preference pairs, rankings or class labels"),
    StageInfo(
        "dpo",
        DpoConfig,
        "Direct Preference Optimization on pairs or rankings; also IPO, SimPO, ORPO",
    ),
    StageInfo("kto", KtoConfig, "Kahneman-Tversky Optimization on single responses labeled good or bad"),
    StageInfo("ppo", PpoConfig, "Proximal Policy Optimization with a KL penalty; also RLOO and REINFORCE++"),
    StageInfo(
        "grpo",
        PpoConfig,
        "Group Relative Policy Optimization, without a critic; also DAPO, Dr. GRPO, GSPO",
    ),
    StageInfo("raft", RaftConfig, "reward-ranked fine-tuning: repeatedly train on the best of K sampled responses"),
    StageInfo("distill", DistillConfig, "train a student on a teacher's token distributions, on-policy or on data"),
    StageInfo("merge-lora", MergeLoraConfig, "merge a LoRA adapter into its base model"),
    StageInfo("score", ScoreConfig, "score the responses or pairs in a file with any reward source"),
    StageInfo("generate", GenerateConfig, "generate responses to a file of prompts"),
    StageInfo("evaluate", EvaluateConfig, "compare policies by reward, win rate, KL, pass@k or an LLM judge"),
    StageInfo(
        "annotate",
        AnnotateConfig,
        "collect ratings, comparisons or rankings in the browser, as data for rm and dpo",
    ),
    StageInfo("export", ExportConfig, "export a policy for llama.cpp, Ollama or vLLM, and upload it to the Hub"),
)


STAGES = {stage.name: stage for stage in _STAGES}
