"""What all other parts build on: trees, state, options, and the private names of torch."""
