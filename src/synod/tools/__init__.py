"""Programs: the `synod` command, the simulator, fault injection for real processes, the demo and the capacity planner.

They may import every other package, and no other package imports them.
"""
