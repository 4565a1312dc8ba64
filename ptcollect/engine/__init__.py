"""The engine, which performs a pipeline's requests on real ranks, in a simulation, or under `torch.func`."""
