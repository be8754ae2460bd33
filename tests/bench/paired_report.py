"""Prints the ratios of the runs that paired.sh left in DIR: paired_report.py DIR"""

import math
import statistics
import sys
from pathlib import Path

from report import WORKLOADS, load


def main(out):
    runs = {build: load(out / build)[0] for build in ("before", "after")}
    print("| workload | before | after | after / before |\n|---|---|---|---|")
    for _, name, title, ((_, unit, read, _), *_) in WORKLOADS:
        if unit != "/s" or ("warren", name) not in runs["before"]:
            continue
        before, after = ([read(run) for run in of_build["warren", name]] for of_build in runs.values())
        logarithms = [math.log(new / old) for old, new in zip(before, after)]
        ratio = math.exp(statistics.mean(logarithms))
        error = ratio * statistics.stdev(logarithms) / math.sqrt(len(logarithms))
        rates = " | ".join(f"{statistics.geometric_mean(values):,.0f}/s" for values in (before, after))
        print(f"| {title} | {rates} | {ratio:.3f} ± {error:.3f} |")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
