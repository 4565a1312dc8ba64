"""How a call is performed on torch.distributed."""
