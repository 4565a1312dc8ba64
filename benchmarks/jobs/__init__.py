"""Traffic and loss of the recipes for existing jobs, in the real tools."""
