"""Sends requests to every route of the OpenAPI description: as each kind of user, for objects that exist and that
do not, and with bodies that are right and wrong."""

import re
from dataclasses import dataclass

from scene import USERS, Response, encoded

CALLERS = [None, *reversed(USERS)]
SAMPLES = "&".join(
    f"{kind}_age=10&{kind}_incr=5" for kind in ("lengths", "msg_rates", "data_rates", "node_stats")
)
QUERIES = [
    "page=1&page_size=2",
    "page=1&name=o&sort=name&sort_reverse=true",
    "page=0",
    "columns=name,vhost",
    "disable_stats=true",
    "disable_stats=true&enable_queue_totals=true",
    SAMPLES,
    "lengths_age=x&lengths_incr=5",
    "q=o&search=hello&count=2",
    "where=age%3E%3D0&group_by=routing_key",
    "user=x&vhost=bank&queue=x&name=x",
]
PATTERNS = {"configure": "^a", "write": "^b", "read": "^c"}
POLICY = {"pattern": "^j", "definition": {"max-length": 7}, "apply-to": "queues", "priority": 2}
BINDING = {"routing_key": "other", "arguments": {"a": 1}}
DEFINITIONS = {"vhosts": [{"name": "imported"}], "queues": [{"name": "imported", "vhost": "shop"}]}
# A body that each route accepts, by a pattern for its path. The first match counts.
BODIES = {
    "/cluster-name": {"name": "renamed"},
    "/vhosts/{vhost}$": {"description": "text", "tags": "a,b", "default_queue_type": "quorum"},
    "-limits/": {"value": 500},
    "/users/bulk-delete": {"users": ["bob", "nobody"]},
    "/users/": {"password": "other", "tags": "monitoring", "limits": {"max-connections": 5}},
    "/topic-permissions/": {"exchange": "orders", "write": "^w", "read": "^r"},
    "/permissions/": PATTERNS,
    "/get$": {"count": 2, "ackmode": "ack_requeue_true", "encoding": "auto", "truncate": 3},
    "/replicas/(add|delete)$": {"node": "NODE"},
    "/grow$": {"strategy": "all", "vhost_pattern": ".*", "queue_pattern": "^jobs$"},
    "/leader$": {"node": "NODE"},
    "/replay$": {"to": "queue", "queue": "dead", "limit": 1},
    "/messages/move$": {"where": "number = 0", "to_queue": "dead"},
    "/messages/discard$": {"all": True, "dry_run": True},
    "/messages/reschedule$": {"all": True, "in_seconds": 3600},
    "/messages/cancel-pending$": {},
    "/route$": {"routing_key": "key", "properties": {"headers": {"a": 1}}},
    "/publish$": {
        "routing_key": "key",
        "properties": {},
        "payload": "eA==",
        "payload_encoding": "base64",
    },
    "/(pause|resume)$": {},
    "^/queues/": {"durable": True, "arguments": {"x-queue-type": "quorum"}},
    "^/exchanges/": {"type": "topic", "durable": True},
    "^/bindings/": BINDING,
    "policies/": POLICY,
    "^/parameters/": {"value": {"uri": "amqp://far.invalid"}},
    "^/global-parameters/": {"value": {"text": "bye"}},
    "^/definitions|^/all-configuration": DEFINITIONS,
    "/super-streams/": {"partitions": 2},
}
# Routes that take the cluster's redundancy away, each with the request that brings it back.
UNDO = {
    ("PUT", "/warren/nodes/{node}/drain"): ("DELETE", "/warren/nodes/NODE/drain"),
    ("POST", "/vhosts/{vhost}/deletion/protection"): ("DELETE", "/vhosts/shop/deletion/protection"),
    ("DELETE", "/queues/quorum/{vhost}/{queue}/replicas/delete"): (
        "POST",
        "/queues/quorum/replicas/on/NODE/grow",
    ),
    ("DELETE", "/queues/quorum/replicas/on/{node}/shrink"): (
        "POST",
        "/queues/quorum/replicas/on/NODE/grow",
    ),
}


@dataclass
class Exchange:
    """A request with its response."""

    method: str
    # The path as the description has it, with placeholders.
    route: str
    # What sets this request apart from the route's others. It is the same in each run.
    variant: str
    user: str | None
    response: Response

    def title(self):
        return f"{self.method} {self.route} {self.variant} as {self.user}"


def existing_names(scene, method, route):
    """A name that exists, for each placeholder."""
    is_of_stream = route.startswith("/stream/")
    names = {
        "vhost": "shop",
        "queue": "history" if is_of_stream else "jobs",
        "exchange": "audit" if "{source}" in route else "orders",
        "delayed_exchange": "later",
        "source": "orders",
        "source_queue": "jobs",
        "properties": "key",
        "node": scene.nodes[-1],
        "user": "tenant" if route.startswith("/connections/") else "bob",
        "limit": "max-connections",
        "flag": "quorum_queue",
        "password": "secret",
        "connection": scene.stream_connection if is_of_stream else scene.worker,
        "channel": f"{scene.worker} (1)",
        "policy": "bounded",
        "component": "federation-upstream",
        "name": "motto" if route.startswith("/global") else "far",
        "shovel": "mover",
        "id": scene.link,
        "replay": scene.replay,
        "port": 1,
        "protocols": "amqp,mqtt",
        "within": 1,
        "unit": "days",
        "pattern": "^j",
        "client_id": "device",
        "topic": "weather",
    }
    if route.endswith("/message-groups"):
        names["queue"] = "grouped"
    if route.endswith("/sessions"):
        names["connection"] = scene.amqp10_connection
    if (method, route) == ("DELETE", "/vhosts/{vhost}"):
        names["vhost"] = "spare"
    return names


def path_of(route, names):
    return re.sub(r"\{(\w+)\}", lambda found: encoded(names[found[1]]), route)


class Tour:
    def __init__(self, scene):
        self.scene = scene
        self.exchanges = []

    def send(self, method, route, variant, user, names=None, query="", body=None):
        names = existing_names(self.scene, method, route) | (names or {})
        path = path_of(route, names) + (f"?{query}" if query else "")
        response = self.scene.api.request(method, path, body, user)
        self.exchanges.append(Exchange(method, route, variant, user, response))
        return response

    def read(self, route):
        for user in CALLERS:
            self.send("GET", route, "", user)
        if "{vhost}" in route:
            for user in ("tenant", "ruler", "watcher"):
                self.send("GET", route, "in another's vhost", user, {"vhost": "bank"})
        for placeholder in re.findall(r"\{(\w+)\}", route):
            for user in ("tenant", "root"):
                self.send(
                    "GET", route, f"with no such {placeholder}", user, {placeholder: "absent"}
                )
        for query in QUERIES:
            self.send("GET", route, f"?{query}", "root", query=query)

    def change(self, method, route, number):
        """`number` makes the names unique that must not exist yet."""
        body = self.body_for(method, route)

        def attempt(variant, user, names=None, query="", body=body):
            if self.send(method, route, variant, user, names, query, body).status < 300:
                self.repair(method, route)

        if "{vhost}" in route:
            attempt("in another's vhost", "ruler", {"vhost": "bank"})
        for placeholder in re.findall(r"\{(\w+)\}", route):
            attempt(f"with no such {placeholder}", "root", {placeholder: f"absent{number}"})
        if method == "DELETE":
            attempt("with a misspelled condition", "root", query="if-emty=true")
        if body is not None:
            attempt("without JSON", "root", body="{")
            for field in body:
                without = {name: value for name, value in body.items() if name != field}
                attempt(f"without {field}", "root", body=without)
                attempt(f"with a wrong {field}", "root", body=body | {field: [[1.5]]})
        for user in CALLERS:
            attempt("", user)

    def body_for(self, method, route):
        if method == "DELETE" and not route.endswith("/replicas/delete"):
            return None
        for pattern, body in BODIES.items():
            if re.search(pattern.replace("{", r"\{"), route):
                node = self.scene.nodes[-1]
                return {name: node if value == "NODE" else value for name, value in body.items()}
        return None

    def repair(self, method, route):
        """Brings back what a change has removed, for the next request."""
        if (method, route) in UNDO:
            undo_method, path = UNDO[method, route]
            self.scene.api.must(
                undo_method, path.replace("NODE", encoded(self.scene.nodes[-1])), {}
            )
        if method == "DELETE" and re.search("connections|mqtt", route):
            self.scene.connect_clients()
        elif method == "DELETE" or re.search(
            "users|permissions|policies|parameters|^/vhosts", route
        ):
            self.scene.restore()


def visit_readers(scene, description):
    """Sends the requests that change nothing, and returns their `Exchange`s."""
    tour = Tour(scene)
    for route, operations in sorted(description["paths"].items()):
        if "get" in operations:
            tour.read(route)
    return tour.exchanges


def visit_writers(scene, description):
    """Sends the requests that change something, deletions last, and returns their `Exchange`s."""
    tour = Tour(scene)
    for method in ("POST", "PUT", "DELETE"):
        for number, (route, operations) in enumerate(sorted(description["paths"].items())):
            if method.lower() in operations:
                tour.change(method, route, f"{method}{number}".lower())
    return tour.exchanges
