"""The parts of `gpu_report`. They import only what ptcollect itself requires."""
