"""The folder that the command puts on ``PYTHONPATH``. Any module in it would shadow one of the job."""
