"""Proves HelixFlow on one NVIDIA GPU with real vLLM, and writes one report. `make verify-card` runs it.

```text
__main__   the options
steps      the order and the time limits of the steps
trial      what the steps share
report     the results, and the archive that holds them
machine    the GPU or the NVML stub in its place, and the sizes that suit it
model      downloads a small model, and widens it to the cost of a large one
daemons    starts and ends the trial's own processes
cluster    a coordinator and a node, as the tutorial sets them up
client     streams a chat from HelixFlow or from an engine
agents     replays conversations of coding agents
serving, heat, speed, faults, built_in   the steps
```

Only `model` needs more than Python's standard library, and vLLM brings that along.
"""
