"""Host cost, device work and traffic of one rank in a large NCCL job, counted without a GPU."""

import os

os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")  # DDP warns that it has no timer for the null device
