"""Draws the samples and events of an endurance run.

    chart.py SAMPLES CHART
"""

import json
import math
import sys
from pathlib import Path

import matplotlib
from matplotlib.figure import Figure

POINTS = 270
USAGE = {
    "memory_mib": "Anonymous\nmemory, MiB",
    "descriptors": "Descriptors\nbesides the log",
    "disk_mib": "Lograft's\nfiles, MiB",
}
FAULTS = {"kill": ("x", "tab:red"), "partition": ("d", "black")}


def p99(values):
    return sorted(values)[len(values) * 99 // 100] if values else math.nan


def draw(samples_path, chart_path):
    records = [json.loads(line) for line in Path(samples_path).read_text().splitlines()]
    samples = [record for record in records if record["kind"] == "sample"]
    if not samples:
        return
    size = math.ceil(len(samples) / POINTS)
    groups = [samples[start:start + size] for start in range(0, len(samples), size)]
    minutes = [group[-1]["time_s"] / 60 for group in groups]
    durations_s = [(end - start) * 60 for start, end in zip([0, *minutes], minutes)]

    matplotlib.rcParams.update({"font.size": 9, "lines.linewidth": 1, "svg.fonttype": "none", "svg.hashsalt": "fixed"})
    figure = Figure(figsize=(10, 9), layout="constrained")
    panels = figure.subplots(6, sharex=True, height_ratios=[0.4, 3, 3, 3, 1.5, 1.5])
    events, throughput, latency, *resources = panels

    for api in dict.fromkeys(api for sample in samples for api in sample["latencies_ms"]):
        latencies = [[value for sample in group for value in sample["latencies_ms"].get(api, [])] for group in groups]
        throughput.plot(minutes, [len(values) / seconds for values, seconds in zip(latencies, durations_s)], label=api)
        latency.plot(minutes, [p99(values) for values in latencies])
    throughput.set(ylabel="Requests per second\n(paced)", ylim=0)
    latency.set(ylabel="p99 with retries, ms", yscale="log")
    latency.yaxis.set_major_formatter("{x:g}")

    for panel, (field, label) in zip(resources, USAGE.items()):
        for name, color in (("n1", "indigo"), ("n2", "tab:cyan"), ("n3", "tab:olive")):
            values = [[sample["usage"][name][field] for sample in group if name in sample["usage"]] for group in groups]
            panel.plot(minutes, [max(group, default=math.nan) for group in values], label=name, color=color)
        panel.set(ylabel=label, ylim=0)
    panels[-1].set(xlabel="Minutes", xlim=(0, records[-1]["time_s"] / 60))

    for kind, (marker, color) in FAULTS.items():
        times = [record["time_s"] / 60 for record in records if record["kind"] == kind]
        events.plot(times, [0] * len(times), marker, color=color, markersize=4, label=kind)
    steps = {record["time_s"] / 60: record["text"] for record in records if record["kind"] == "step"}
    events.secondary_xaxis("top").set_xticks(list(steps), steps.values(), rotation=45, ha="left", rotation_mode="anchor")
    events.set_yticks([])
    for panel in panels:
        for minute in steps:
            panel.axvline(minute, color="0.8", linewidth=0.6, zorder=0)
    for panel in (events, throughput, resources[0]):
        panel.legend(loc="center left", bbox_to_anchor=(1, 0.5), frameon=False)

    figure.savefig(chart_path, metadata={"Date": None})
    print(f"the chart is in {chart_path}")


if __name__ == "__main__":
    draw(*sys.argv[1:])
