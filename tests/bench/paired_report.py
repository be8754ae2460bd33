"""Prints the ratios of the runs that paired.sh left in DIR: paired_report.py DIR PAIRS"""

import math
import statistics
import sys
from pathlib import Path

from report import WORKLOADS, load


def main(out, pairs):
    runs = {build: [load(out / f"{pair}-{build}")[0] for pair in range(1, pairs + 1)] for build in ("before", "after")}
    print("| workload | before | after | after / before |\n|---|---|---|---|")
    for _, name, title, ((_, unit, read, _), *_) in WORKLOADS:
        if unit != "/s" or ("warren", name) not in runs["before"][0]:
            continue
        before, after = ([read(run["warren", name][0]) for run in of_build] for of_build in runs.values())
        logarithms = [math.log(new / old) for old, new in zip(before, after)]
        ratio = math.exp(statistics.mean(logarithms))
        error = ratio * statistics.stdev(logarithms) / math.sqrt(pairs)
        rates = " | ".join(f"{statistics.geometric_mean(values):,.0f}/s" for values in (before, after))
        print(f"| {title} | {rates} | {ratio:.3f} ± {error:.3f} |")


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
