#!/usr/bin/env python3
"""Compares the recorded answers of two builds: compare.py BEFORE... AFTER

Give two or more recordings of the build before. What differs among them, such as times, ports and leaders, need
only have the same form in the build after. Prints each difference once, with the first request that shows it.
"""

import json
import re
import sys
from pathlib import Path

ABSENT = "(absent)"


def document_of(answer):
    """An answer's text as JSON if it is that, or else as lines of words."""
    try:
        body = json.loads(answer["text"])
    except ValueError:
        body = [re.split(r"(\t)", line) for line in answer["text"].splitlines()]
    return answer | {"text": body}


def form_of(value):
    if isinstance(value, bool) or not isinstance(value, int | float):
        return type(value).__name__
    return "number"


def without_digits(value):
    return re.sub(r"\d+", "0", json.dumps(value))


def texts_in(value):
    """The texts in a document, without their digits. Rows that come in any order are sorted by them."""
    return re.findall(r'"[^"]*"', without_digits(value))


def last_field(path):
    return path.rsplit(".", 1)[-1]


class Comparison:
    def __init__(self):
        # The names of the fields whose numbers vary among the recordings of one build, such as `memory`.
        self.varying = set()

    def differences(self, before, after, path=""):
        """Yields the path and a description of each difference. `before` has a value from each recording."""
        is_stable = all(json.dumps(value) == json.dumps(before[0]) for value in before)
        if is_stable and json.dumps(after) == json.dumps(before[0]):
            return

        alike = [value for value in before if form_of(value) == form_of(after)]
        if isinstance(after, dict) and alike:
            yield from self.object_differences(alike, after, path)
        elif isinstance(after, list) and alike:
            yield from self.list_differences(alike, after, path)
        elif alike and not is_stable:
            if form_of(after) == "number":
                self.varying.add(last_field(path))
        elif not (alike and form_of(after) == "number" and self.varies(path)):
            yield path, f"{short(before[0])} -> {short(after)}"

    def varies(self, path):
        """Whether the number at `path` depends on the moment. All rates and samples do."""
        return last_field(path) in self.varying or "_details." in path

    def object_differences(self, before, after, path):
        for key in dict.fromkeys([*before[0], *after]):
            values = [one.get(key, ABSENT) for one in before]
            yield from self.differences(values, after.get(key, ABSENT), f"{path}.{key}")
        if any(set(one) == set(after) for one in before) and list(after) not in map(list, before):
            yield path, f"the order of the fields: {short(list(before[0]))} -> {short(list(after))}"

    def list_differences(self, before, after, path):
        if len({len(one) for one in before}) > 1 or path.endswith(".samples"):
            return
        if len(after) != len(before[0]):
            yield (
                path,
                f"{len(before[0])} -> {len(after)} items: {short(before[0])} -> {short(after)}",
            )
            return

        if any(texts_in(one) != texts_in(before[0]) for one in before):
            before = [sorted(one, key=texts_in) for one in before]
            after = sorted(after, key=texts_in)
        for position, item in enumerate(after):
            yield from self.differences([one[position] for one in before], item, f"{path}[]")


def short(value):
    return json.dumps(value)[:300]


def main():
    if len(sys.argv) < 4:
        sys.exit(__doc__)
    *before, after = [json.loads(Path(name).read_text()) for name in sys.argv[1:]]

    comparison = Comparison()
    titles = dict.fromkeys([*before[0], *after])

    def differences(title):
        if title not in after or title not in before[0]:
            return [("", "only before" if title in before[0] else "only after")]
        documents = [document_of(one[title]) for one in before]
        return list(comparison.differences(documents, document_of(after[title])))

    # The first pass only learns which numbers vary.
    for title in titles:
        differences(title)

    seen = set()
    for title in titles:
        for path, description in differences(title):
            key = (*title.split()[:2], path, without_digits(description))
            if key not in seen:
                seen.add(key)
                print(f"{title}\n    {path}: {description}")
    print(f"{len(after)} answers, {len(seen)} differences")
    sys.exit(1 if seen else 0)


if __name__ == "__main__":
    main()
