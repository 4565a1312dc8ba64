"""Stand-in (emulated) GPUs for the CUDA build of torch. README.md describes them, and `run` starts Python on them."""
