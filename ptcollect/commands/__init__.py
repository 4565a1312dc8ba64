"""The subcommands of ``python -m ptcollect``."""
