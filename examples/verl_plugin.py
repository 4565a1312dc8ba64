"""A plugin for verl that sends 8-bit gradients. Put it on every machine's PYTHONPATH, and add these options:

+ray_kwargs.ray_init.runtime_env.env_vars.VERL_USE_EXTERNAL_MODULES=verl_plugin
actor_rollout_ref.actor.strategy=fsdp2
actor_rollout_ref.actor.fsdp_config.fsdp_size=8
actor_rollout_ref.ref.fsdp_config.fsdp_size=8

Replace 8 with the number of GPUs in a machine. A critic also needs `critic.strategy=fsdp2` and `critic.fsdp.fsdp_size`.
verl has no callback, so this wraps a private method. It saves no handle, so the pipeline must be stateless.
"""

from verl.workers.engine import FSDPEngine

import ptcollect as pc

build = FSDPEngine._build_model_optimizer


def build_and_attach(engine):
    build(engine)
    if not engine.engine_config.forward_only:
        pc.attach("sqrt8", engine.module, engine.optimizer)


FSDPEngine._build_model_optimizer = build_and_attach
