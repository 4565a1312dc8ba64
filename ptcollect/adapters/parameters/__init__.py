"""Pipelines on the weights, such as DiLoCo: `sync_params`, and the adapter that runs after optimizer steps."""
