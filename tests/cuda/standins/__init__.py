"""Stand-in GPUs under the CUDA build of torch. docs/standins.md describes them, and `run` starts Python on them."""
