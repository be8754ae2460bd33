"""The Debian package and the tarball, installed in a bare Debian that runs systemd."""

import os
import sys

import pika
import pytest
from engine import (
    GUEST,
    TOP,
    WORK,
    consume,
    inside,
    publish,
    publish_and_consume,
    run,
    start_host,
    succeeds,
    until,
)

TUTORIALS = (
    "hello_world",
    "work_queues",
    "publish_subscribe",
    "routing",
    "topics",
    "rpc",
    "publisher_confirms",
)


@pytest.fixture(autouse=True)
def machine():
    packages = f"{WORK / 'packages'}:/packages:ro"
    start_host("machine", "mq.example.com", "-v", packages, "-p", "5672:5672")


def add_user():
    inside(
        "machine", "rabbitmqctl add_user fern moss; rabbitmqctl set_permissions fern '.*' '.*' '.*'"
    )
    return "amqp://fern:moss@127.0.0.1/%2F"


def test_the_debian_package():
    inside("machine", "apt-get install -y /packages/warren_*.deb")
    assert inside("machine", "systemd-analyze verify warren.service") == ""
    print(inside("machine", "systemd-analyze security warren | tail -n 1"))
    assert inside("machine", "systemctl show -P StatusText rabbitmq-server") == "serves clients\n"
    assert "rabbit@mq\n" in inside("machine", "warrenctl cluster_status")
    assert "list_queues" in inside("machine", "zcat /usr/share/man/man1/warrenctl.1.gz").replace(
        "\\", ""
    )
    assert "warrenctl" in inside(
        "machine", "bash -c '. /usr/share/bash-completion/completions/warrenctl; complete -p'"
    )
    with pytest.raises(pika.exceptions.ProbableAuthenticationError):
        publish()
    url = add_user()

    # The tutorials log in as guest.
    inside(
        "machine",
        "echo 'loopback_users = none' >/etc/rabbitmq/conf.d/open.conf; systemctl restart warren",
    )
    interop = TOP / "tests" / "interop"
    variables = {
        **os.environ,
        "AMQP_URLS": GUEST,
        "RUN_ID": "package",
        "PYTHONPATH": str(interop / "python"),
    }
    for tutorial in TUTORIALS:
        run(sys.executable, "-B", interop / "scenarios" / (tutorial + ".py"), env=variables)

    publish(url)
    inside("machine", "systemctl reload warren; systemctl kill --signal KILL warren")
    until(
        "systemd has restarted it",
        lambda: succeeds("machine", "[ $(systemctl show -P NRestarts warren) = 1 ]"),
    )
    inside(
        "machine",
        "warrenctl await_startup; warrenctl stop_app; warrenctl start_app; systemctl stop warren",
    )
    assert inside("machine", "systemctl show -P Result warren") == "success\n"
    inside(
        "machine", "systemctl start warren; apt-get purge -y warren; [ ! -e /usr/sbin/rabbitmqctl ]"
    )
    assert not succeeds("machine", "systemctl is-active warren")
    inside("machine", "apt-get install -y /packages/warren_*.deb")
    consume(url)


def test_the_debian_package_follows_the_policy_and_stands_in_for_rabbitmqs():
    run("lintian", "--fail-on", "error", *(WORK / "packages").glob("*.deb"))
    inside(
        "machine",
        """apt-get install -y /packages/warren_*.deb
        apt-get satisfy -y "rabbitmq-server (= $(rabbitmqctl version))"
        [ -x /usr/sbin/rabbitmq-server ]""",
    )


def test_the_tarball():
    inside(
        "machine",
        """cd /packages
        tar -C /usr/local --strip-components 1 -xf warren-*-linux-*.tar.gz
        cp -R /usr/local/etc/warren /etc/
        systemd-sysusers && systemctl enable --now warren""",
    )
    publish_and_consume(add_user())
