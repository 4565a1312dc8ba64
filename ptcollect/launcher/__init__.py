"""``python -m ptcollect run``: attaches a pipeline to the DDP modules of a job that has not been edited.

`command` replaces itself with the job's command, whose interpreters find `startup.sitecustomize` on ``PYTHONPATH``.
That wraps DDP's constructor once torch is imported. The wrapper calls the `LaunchedJob`, which checks the ranks
(`handshake`) and makes a `LaunchedModule`. In the first steps, a `StepComparison` chooses the reduction of each
backward pass. `notices` explains a job in which the pipeline does not run.
"""
