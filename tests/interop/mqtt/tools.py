"""mosquitto_pub, mosquitto_sub and mosquitto_rr, without a login, in each version."""

import os
import subprocess

from common import equal, name

ADDRESSES = os.environ["WARREN_TEST_MQTT"].split(",")


def command(tool, node, *arguments):
    host, port = ADDRESSES[node % len(ADDRESSES)].split(":")
    return ["mosquitto_" + tool, "-h", host, "-p", port, *arguments]


def run(*arguments, text=None):
    done = subprocess.run(
        command(*arguments), input=text, capture_output=True, text=True, timeout=30
    )
    equal((done.returncode, done.stderr), (0, ""), "the end of %s" % (arguments,))
    return done.stdout


for version in ("31", "311", "5"):
    top = name("tools" + version).replace(".", "/")
    session = ["-V", version, "-i", name(version), "-q", "2", "-t", top + "/in/#"]
    run("sub", 0, *session, "-c", "-E")
    run("pub", 1, "-V", version, "-q", "2", "-t", top + "/in", "-l", text="first\nsecond\n")
    equal(
        run("sub", 2, *session, "-c", "-C", "2", "-F", "%q %p"),
        "2 first\n2 second\n",
        "the session's messages",
    )
    run("sub", 0, *session, "-E")
    run("pub", 0, "-V", version, "-q", "1", "-t", top + "/state", "-r", "-m", "on")
    equal(
        run("sub", 1, "-V", version, "-t", top + "/+", "-C", "1", "-F", "%r %p"),
        "1 on\n",
        "the retained message",
    )
    run("pub", 2, "-V", version, "-q", "1", "-t", top + "/state", "-r", "-n")

# The request is its own response.
options = ["-D", "publish", "user-property", "a", "b", "-F", "%R %P %p"]
equal(
    run("rr", 0, "-t", top, "-e", top, "-m", "echo", *options), top + " a:b echo\n", "the response"
)
