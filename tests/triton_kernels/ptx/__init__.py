"""Executes the PTX that Triton emits for the codec kernels on the CPU, one block of threads at a time.

It knows only the instructions that these kernels need, and raises NotImplementedError for others. It does not cover
ptxas, and it cannot find races, because the threads of a block run in lockstep.
"""
