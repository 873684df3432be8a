"""Tools for teaching and experiments: the demo, simulation, comparisons, plots and the planner."""
