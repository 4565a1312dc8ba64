"""GRPO with verl's configuration, FSDP2 engines and loss, but without Ray or vLLM. It does not call ptcollect.

Start it under torchrun. Its arguments are a file for the results, and verl's options.
"""

import os
import socket
import sys
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import hydra
import torch
import torch.distributed as dist

from tests.support.traffic import STEPS, Meter, read_weights

GROUP_SIZE, RESPONSE_LENGTH, RANKS_PER_MACHINE = 4, 4, 2
CPU_OPTIONS = [
    "model.use_remove_padding=false",
    "model.override_config.attn_implementation=sdpa",
    "actor.use_kl_loss=true",
    "actor.ppo_micro_batch_size_per_gpu=2",
    "actor.fsdp_config.mixed_precision.param_dtype=fp32",
    "ref.fsdp_config.mixed_precision.param_dtype=fp32",
]


def start_worker(options):
    """Set the variables that a worker of verl has, join the group, and return the worker's configuration."""
    with hydra.initialize_config_dir(str(Path(find_spec("verl").origin).parent / "trainer/config"), version_base=None):
        config = hydra.compose("ppo_trainer", [*(f"++actor_rollout_ref.{each}" for each in CPU_OPTIONS), *options])
    plugins = config.ray_kwargs.ray_init.runtime_env.get("env_vars", {}).get("VERL_USE_EXTERNAL_MODULES", "")
    os.environ["VERL_USE_EXTERNAL_MODULES"] = f"tests.tools.verl_on_cpus,{plugins}".rstrip(",")
    os.environ.update(LOCAL_WORLD_SIZE="1", LOCAL_RANK="0")
    os.environ.pop("GROUP_RANK", None)
    dist.init_process_group("gloo")
    return config.actor_rollout_ref


class Trainer:
    def __init__(self, config):
        from transformers import AutoModelForCausalLM
        from verl.utils.config import omega_conf_to_dataclass
        from verl.workers.engine import FSDPEngineWithLMHead
        from verl.workers.utils.losses import ppo_loss

        model, actor, reference = map(omega_conf_to_dataclass, (config.model, config.actor, config.ref.fsdp_config))
        object.__setattr__(reference, "strategy", config.ref.strategy)
        self.reference = FSDPEngineWithLMHead(model, reference, actor.optim, actor.checkpoint)
        self.actor = FSDPEngineWithLMHead(model, actor.engine, actor.optim, actor.checkpoint)
        self.reference.initialize()
        self.actor.initialize()
        self.sampler = AutoModelForCausalLM.from_pretrained(config.model.path, dtype=torch.float32)
        self.compute_loss = partial(ppo_loss, actor)
        self.micro_batch_size = actor.ppo_micro_batch_size_per_gpu

    def sample(self, prompt, compute_rewards):
        """Return a batch with a group of responses to `prompt`, from the actor's current weights."""
        from verl.utils.tensordict_utils import get_tensordict

        weights = self.sampler.state_dict()
        for name, weight in self.actor.get_per_tensor_param()[0]:
            weights[name].copy_(weight)
        prompts = prompt.repeat(GROUP_SIZE, 1)
        lengths = {"min_new_tokens": RESPONSE_LENGTH, "max_new_tokens": RESPONSE_LENGTH}
        tokens = self.sampler.generate(prompts, attention_mask=torch.ones_like(prompts), do_sample=True, **lengths)
        responses = tokens[:, len(prompt) :]
        rewards, mask = compute_rewards(responses), torch.ones_like(responses)
        nest = partial(torch.nested.as_nested_tensor, layout=torch.jagged)
        tensors = {
            "input_ids": nest(list(tokens)),
            "position_ids": nest([torch.arange(len(row)) for row in tokens]),
            "attention_mask": torch.ones_like(tokens),
            "prompts": prompts,
            "responses": responses,
            "response_mask": mask,
            "loss_mask": mask,
            "advantages": ((rewards - rewards.mean()) / (rewards.std() + 1e-6))[:, None] * mask,
        }
        settings = {
            "temperature": 1.0,
            "use_remove_padding": False,
            "use_dynamic_bsz": False,
            "micro_batch_size_per_gpu": self.micro_batch_size,
            "global_batch_size": GROUP_SIZE * dist.get_world_size(),
        }
        return get_tensordict(tensors, settings)

    def update(self, batch):
        from verl.workers.utils.padding import no_padding_2_padding

        for key, engine in (("old_log_probs", self.actor), ("ref_log_prob", self.reference)):
            with engine.eval_mode():
                batch[key] = no_padding_2_padding(engine.infer_batch(batch)["model_output"]["log_probs"], batch)
        with self.actor.train_mode():
            return self.actor.train_batch(batch, self.compute_loss)


def main(output, *options):
    sys.modules["kernels"] = None  # the release in .venv is too new for verl's transformers
    rank = int(os.environ["RANK"])
    socket.gethostname = lambda: f"machine{rank // RANKS_PER_MACHINE}"
    trainer, meter = Trainer(start_worker(options)), Meter()
    initial_weights = read_weights(trainer.actor.module)
    torch.manual_seed(rank)
    for _ in range(STEPS):
        trainer.update(trainer.sample(torch.randint(3, 32, (4,)), lambda responses: responses.float().mean(1)))
        meter.record_step()
    results = meter.sum_bytes(), read_weights(trainer.actor.module) - initial_weights
    torch.save(results, f"{output}{rank}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
