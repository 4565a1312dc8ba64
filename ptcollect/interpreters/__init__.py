"""What performs a pipeline's requests: on real ranks, in a simulation or plan, and under `torch.func`."""
