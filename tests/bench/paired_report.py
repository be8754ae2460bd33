"""Prints the ratios of the runs that paired.sh left in DIR: paired_report.py DIR"""

import math
import statistics
import sys
from pathlib import Path

from report import WORKLOADS, load, number


def is_slower(ratio, error, more_is_better):
    """Whether a figure is worse by more than a tenth, and by more than twice its standard error."""
    return (1 - ratio if more_is_better else ratio - 1) > max(0.1, 2 * error)


def main(out):
    runs = {build: load(out / build)[0] for build in ("before", "after")}
    print("| workload | before | after | after / before |\n|---|---|---|---|")
    for _, name, title, measures in WORKLOADS:
        if ("warren", name) not in runs["before"]:
            continue
        # The workload's first rate or processor time, and its 99th percentiles.
        first = [measure for measure in measures[:1] if measure[1] in ("/s", "us")]
        for what, unit, read, more_is_better in first + [
            measure for measure in measures if measure[0].endswith("p99")
        ]:
            before, after = (
                [read(run) for run in of_build["warren", name]] for of_build in runs.values()
            )
            logarithms = [math.log(new / old) for old, new in zip(before, after)]
            ratio = math.exp(statistics.mean(logarithms))
            error = ratio * statistics.stdev(logarithms) / math.sqrt(len(logarithms))
            means = " | ".join(
                number(statistics.geometric_mean(values)) for values in (before, after)
            )
            mark = " **slower**" if is_slower(ratio, error, more_is_better) else ""
            print(f"| {title}: {what}, {unit} | {means} | {ratio:.3f} ± {error:.3f}{mark} |")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
