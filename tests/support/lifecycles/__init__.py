"""Randomized sequences of training events under `attach`, checked after each event against a torch-only reference.

- `program`: what a run consists of. `strategies` draws programs.
- `replica`: one rank's model and optimizers, and the events that need no other rank.
- `reference`: all ranks in one process. `plan` uses it to select the events that apply and to predict their outcome.
- `subject` and `mesh_subjects`: the same run under `attach`, on one real rank.
- `comparison`: runs plans on the ranks and compares the outcomes. `search` shrinks a program that fails.
"""
