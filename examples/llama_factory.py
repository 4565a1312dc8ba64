"""LLaMA-Factory with 8-bit gradients. Start it in place of `llamafactory-cli train`, with the same YAML file:

torchrun --nproc-per-node 2 llama_factory.py job.yaml
"""

from llamafactory.train.tuner import run_exp

from ptcollect.integrations.transformers import SyncCallback

if __name__ == "__main__":
    run_exp(callbacks=[SyncCallback("sqrt8")])
