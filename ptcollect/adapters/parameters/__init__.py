"""Pipelines on the weights, such as DiLoCo: `sync_params`, and the adapter that follows the optimizers."""
