"""Tables and charts made from benchmarks/results/."""
