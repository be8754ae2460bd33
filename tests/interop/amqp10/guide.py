"""Runs the examples of the guide's page on AMQP 1.0 in their order. CLASSPATH and NODE_PATH name the libraries."""

import re
import subprocess
import sys
from pathlib import Path

from common import equal, host_and_port

page = (Path(__file__).parents[3] / "deploy" / "guide" / "amqp-1.0.md").read_text()
examples = dict(re.findall(r"^```(\w+)\n(.*?)^```", page, re.MULTILINE | re.DOTALL))
for language, program, output in (
    ("python", sys.executable, "ACCEPTED"),
    ("java", "java", "tea"),
    ("js", "node", "coffee"),
):
    file = Path("Example." + language)
    file.write_text(examples[language].replace("5672", str(host_and_port()[1])))
    equal(
        subprocess.check_output([program, file], text=True).strip(),
        output,
        "the output of " + file.name,
    )
