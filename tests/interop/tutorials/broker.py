"""The broker's address for the tutorials. Apart from using it, they are the programs that a newcomer would write."""

import os
from urllib.parse import urlsplit

_first = urlsplit(os.environ["AMQP_URLS"].split(",")[0])
HOST, PORT = _first.hostname, _first.port
