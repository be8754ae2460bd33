use serde_json::{Value, json};
use warren_cluster::machine::{Machine as _, Meta};
use warren_machines::auth::{HashAlgorithm, PasswordHash};
use warren_machines::metadata::{
    AddUser, Bootstrap, Catalog, Effect, Kind, MetadataMachine, RequestId,
};
use warren_proto::NodeId;

use super::*;

const HOME: NodeIncarnation = NodeIncarnation {
    node: NodeId(1),
    incarnation: 1,
};

/// A new cluster's metadata machine, to which tests apply changes.
pub(crate) struct World {
    machine: MetadataMachine,
    index: u64,
}

impl World {
    pub(crate) fn new() -> Self {
        Self::new_with(Some("guest"))
    }

    /// Bootstraps a cluster with the default user `guest`, who is an administrator if `password` is
    /// given.
    fn new_with(password: Option<&str>) -> Self {
        let mut world = Self {
            machine: MetadataMachine::new(),
            index: 0,
        };
        world.apply(&Change::Bootstrap(Bootstrap {
            version: 1,
            cluster_id: "c".into(),
            token_key: "key".into(),
            defaults: Default::default(),
            vhost: "/".into(),
            permissions: None,
            user: AddUser {
                name: "guest".into(),
                password: password
                    .map(|text| PasswordHash::new(HashAlgorithm::Sha256, [1; 16], text.as_bytes())),
                tags: password
                    .map(|_| "administrator".into())
                    .into_iter()
                    .collect(),
            },
        }));
        world.apply(&Change::NodeUp {
            process: HOME,
            name: "a".into(),
            address: String::new(),
            zone: String::new(),
            data_dir_id: 0,
            version: warren_cluster::version::LATEST,
            sessions_from: 0,
        });
        world
    }

    pub(crate) fn catalog(&self) -> &Catalog {
        self.machine.catalog()
    }

    pub(crate) fn apply(&mut self, change: &Change) {
        self.index += 1;
        let meta = Meta {
            index: self.index,
            version: warren_cluster::version::LATEST,
            ..Meta::default()
        };
        let mut effects = Vec::new();
        self.machine
            .apply(&meta, &change.encode(RequestId::default()), &mut effects);
        let refused = effects.iter().find_map(|effect| match effect {
            Effect::Reply {
                outcome: Outcome::Refused(refusal),
                ..
            } => Some(refusal),
            _ => None,
        });
        assert_eq!(refused, None, "{change:?}");
    }

    fn plan(&self, document: &Value, vhost: Option<&str>) -> Result<Vec<Change>, String> {
        let plan = self.whole_plan(document, vhost, None)?;
        Ok(plan
            .phases
            .into_values()
            .flatten()
            .map(|planned| planned.change)
            .collect())
    }

    fn whole_plan(
        &self,
        document: &Value,
        vhost: Option<&str>,
        default_account: Option<&DefaultAccount>,
    ) -> Result<import::Plan, String> {
        let target = Target {
            event_vhost: None,
            vhost: vhost.map(str::to_owned),
            home: HOME,
            members: [1, 2, 3].map(NodeId).to_vec(),
            lagging: Vec::new(),
            group_size: 3,
            default_queue_type: Kind::Classic,
            password_hashing: HashAlgorithm::Sha512,
            rules: Rules::default(),
            default_account: default_account.cloned(),
            purpose: Purpose::Import,
        };
        let plan = import::plan(self.catalog(), document, &target)?;
        dry_run(self.catalog(), &plan.phases).map_err(|failure| failure.text)?;
        Ok(plan)
    }

    pub(crate) fn import(&mut self, document: &Value, vhost: Option<&str>) -> usize {
        let changes = self.plan(document, vhost).expect("every entry does");
        for change in changes.iter() {
            self.apply(change);
        }
        changes.len()
    }
}

#[test]
fn a_plaintext_password_is_hashed_once_with_the_configured_algorithm() {
    let mut world = World::new();
    let document = json!({"users": [{"name": "u", "password": "p", "tags": ""}]});
    assert_eq!(world.import(&document, None), 1);
    assert_eq!(world.import(&document, None), 0);
    let user = world.catalog().user("u").expect("it was imported");
    let algorithm = user.password.as_ref().map(PasswordHash::algorithm);
    assert_eq!(algorithm, Some(HashAlgorithm::Sha512));
}

#[test]
fn an_import_spreads_leaders_over_the_nodes() {
    for (arguments, expected) in [
        (json!({}), [3, 3, 3]),
        (json!({"x-queue-leader-locator": "balanced"}), [3, 3, 3]),
        (json!({"x-queue-leader-locator": "client-local"}), [9, 0, 0]),
        // Nodes 2 and 3 have not started yet, so a single replica there would be unavailable.
        (
            json!({"x-queue-type": "quorum", "x-quorum-initial-group-size": 1}),
            [9, 0, 0],
        ),
    ] {
        let queue = |number| json!({"name": format!("q{number}"), "arguments": arguments});
        let mut world = World::new();
        world.import(
            &json!({"queues": (0..9).map(queue).collect::<Value>()}),
            Some("/"),
        );
        let leaders = [1, 2, 3].map(|node| world.catalog().node_load(NodeId(node)).leader_count);
        assert_eq!(leaders, expected, "{arguments}");
    }
}

fn document() -> Value {
    json!({
        "users": [
            {"name": "u", "password_hash": "AQIDBDgk9ci8Lfh6CKE9Y0AUfmU=", "hashing_algorithm": "rabbit_password_hashing_md5",
             "tags": "monitoring, own", "limits": {"max-channels": 7}},
            {"name": "certificate", "password_hash": "", "tags": []},
        ],
        "vhosts": [{"name": "v", "description": "one", "tags": ["t"], "limits": [{"name": "max-queues", "value": 9}],
                    "metadata": {"description": "two", "tags": ["s"], "default_queue_type": "quorum"}}],
        "permissions": [{"user": "u", "vhost": "v", "configure": "c", "write": "w", "read": "r"}],
        "topic_permissions": [{"user": "u", "vhost": "v", "exchange": "x", "write": "w", "read": "r"}],
        "global_parameters": [{"name": "g", "value": {"k": [1]}}],
        "parameters": [
            {"vhost": "v", "component": "operator_policy", "name": "o",
             "value": {"pattern": "", "apply-to": "queues", "definition": {"max-length": 3}, "priority": 2}},
            {"vhost": "v", "component": "shovel", "name": "s", "value": "kept"},
        ],
        "policies": [{"vhost": "v", "name": "p", "pattern": "^q", "apply-to": "all",
                      "definition": {"max-length": 5, "ha-mode": "all"}, "priority": 1}],
        "exchanges": [{"vhost": "v", "name": "x", "type": "topic", "durable": true, "auto_delete": false,
                       "internal": false, "arguments": {"alternate-exchange": "y"}},
                      {"vhost": "v", "name": "amq.fanout", "type": "fanout", "arguments": {}}],
        "queues": [{"vhost": "v", "name": "q", "type": "quorum", "durable": true, "auto_delete": false,
                    "arguments": {"x-queue-type": "quorum", "x-max-length": 10, "x-unknown": [true, null, 1.5, {"a": "b"}]}},
                   {"vhost": "v", "name": "gone", "durable": false, "auto_delete": true, "arguments": []}],
        "bindings": [
            {"vhost": "v", "source": "x", "destination": "q", "destination_type": "queue", "routing_key": "#",
             "arguments": {}},
            {"vhost": "v", "source": "amq.fanout", "destination": "x", "destination_type": "exchange",
             "routing_key": "", "arguments": {}},
            {"vhost": "v", "source": "", "destination": "q", "destination_type": "queue", "routing_key": "q"},
        ],
    })
}

#[test]
fn a_tenants_shovel_keeps_its_limits_through_export_and_import() {
    let document = |shovel: Value| json!({"parameters": [shovel]});
    let mut shovel =
        json!({"vhost": "/", "component": "shovel", "name": "s", "value": {}, "set_by": "tenant"});
    let mut world = World::new();
    assert_eq!(world.import(&document(shovel.clone()), None), 1);
    assert_eq!(
        json!(export::vhost(world.catalog(), "/").expect("it exists"))["parameters"][0]["set_by"],
        "tenant"
    );
    shovel["set_by"] = Value::Null;
    assert_eq!(world.import(&document(shovel), None), 0);
}

#[test]
fn export_and_import_round_trip() {
    let mut world = World::new();
    assert!(world.import(&document(), None) > 10);
    let queue = world.catalog().queue("v", "q").expect("it was imported");
    assert_eq!(queue.settings.len_max, Some(3));
    assert_eq!(queue.kind, Kind::Quorum);
    let exported = json!(export::cluster(world.catalog(), "name"));
    for section in [
        "users",
        "vhosts",
        "permissions",
        "topic_permissions",
        "policies",
        "queues",
        "bindings",
    ] {
        assert!(
            exported[section]
                .as_array()
                .is_some_and(|entries| !entries.is_empty()),
            "{section}"
        );
    }
    let mut other = World::new();
    other.import(&exported, None);
    assert_eq!(json!(export::cluster(other.catalog(), "name")), exported);
    // A second import repeats only the kinds of change that the planner does not compare with the
    // existing state.
    let again = other.plan(&exported, None).expect("every entry does");
    assert!(
        again.iter().all(|change| matches!(
            change,
            Change::SetParameter(_)
                | Change::SetTopicPermission(_)
                | Change::SetVhostLimits { .. }
                | Change::SetUserLimits { .. }
        )),
        "{again:?}"
    );
}

#[test]
fn one_vhost_moves_into_another() {
    let mut world = World::new();
    world.import(&document(), None);
    let exported = json!(export::vhost(world.catalog(), "v").expect("it exists"));
    assert!(exported.get("users").is_none());
    assert_eq!(
        world
            .plan(&exported, None)
            .map(|_| ())
            .map_err(|error| error.contains("names no virtual host")),
        Err(true)
    );
    let mut other = World::new();
    other.import(&exported, Some("/"));
    assert!(other.catalog().queue("/", "q").is_some());
    assert_eq!(other.catalog().bindings("/").count(), 2);
    assert_eq!(other.catalog().policies("/", true).count(), 1);
}

#[test]
fn existing_objects_are_kept() {
    let mut world = World::new();
    world.import(&document(), None);
    let before = world
        .catalog()
        .queue("v", "q")
        .expect("it was imported")
        .group;
    let changed = json!({
        "queues": [{"vhost": "v", "name": "q", "type": "classic", "arguments": {"x-max-length": 99}}],
        "exchanges": [{"vhost": "v", "name": "x", "type": "fanout", "arguments": {}}],
        "users": [{"name": "u", "password_hash": "", "tags": ["new"]}],
    });
    world.import(&changed, None);
    let catalog = world.catalog();
    let queue = catalog.queue("v", "q").expect("it stays");
    assert_eq!((queue.group, queue.kind), (before, Kind::Quorum));
    assert_eq!(
        catalog
            .exchange("v", "x")
            .map(|exchange| exchange.kind.name()),
        Some("topic")
    );
    let user = catalog.user("u").expect("it stays");
    assert_eq!(
        (user.tags.as_slice(), user.password.as_ref()),
        (&["new".to_owned()][..], None)
    );
}

#[test]
fn a_fault_names_its_entry() {
    let world = World::new();
    for (document, expected) in [
        (json!([]), "the definitions are no JSON object"),
        (json!({"queues": 3}), "queues must be a list"),
        (
            json!({"queues": [{"name": "q", "vhost": "/", "durable": "yes"}]}),
            "queues[0] 'q': durable must be true or false, not \"yes\"",
        ),
        (
            json!({"queues": [{"name": "q", "vhost": "/", "arguments": {"x-message-ttl": -1}}]}),
            "queues[0] 'q': invalid arg 'x-message-ttl' for queue 'q' in vhost '/': \
             {value_negative,-1}",
        ),
        (
            json!({"users": [{"name": "u", "password": 1234}]}),
            "users[0] 'u': password must be text in quotes",
        ),
        (
            json!({"users": [{"name": "u", "password_hash": "***"}]}),
            "users[0] 'u': password_hash is no base64",
        ),
        (
            json!({"permissions": [{"user": "guest", "vhost": "/", "configure": "(", "write": "", "read": ""}]}),
            "permissions[0] 'guest': invalid regular expression '('",
        ),
        (
            json!({"bindings": [{"source": "amq.topic", "vhost": "/", "destination": "q", "destination_type": "x"}]}),
            "bindings[0] 'amq.topic': destination_type must be queue or exchange, not 'x'",
        ),
        (
            json!({"policies": [{"vhost": "/", "name": "p", "pattern": "", "definition": {}}]}),
            "policies[0] 'p': Validation failed\n\nno policy provided",
        ),
        (
            json!({"users": [{"name": "u", "limits": {"max-channels": "many"}}]}),
            "users[0] 'u': the limit max-channels must be an integer, not \"many\"",
        ),
    ] {
        assert_eq!(world.plan(&document, None), Err(expected.to_owned()));
    }
}

mod taken;
