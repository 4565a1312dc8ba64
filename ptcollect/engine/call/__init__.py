"""One synchronization step, shared by the runtime, the simulator and the planner."""
