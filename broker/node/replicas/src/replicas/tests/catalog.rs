//! A metadata machine for the tests of the code around it.

use warren_cluster::machine::{Machine as _, Meta};
use warren_cluster::version;
use warren_machines::metadata::{
    AddUser, Bootstrap, Catalog, Change, DeclareQueue, Effect, MetadataMachine, NodeIncarnation,
    Placement, RequestId,
};
use warren_model::types::Table;
use warren_proto::NodeId;
use warren_proto::record::SessionId;

#[derive(Default)]
pub(crate) struct Node {
    machine: MetadataMachine,
    index: u64,
}

impl Node {
    pub(crate) fn bootstrapped() -> Self {
        let mut node = Self::default();
        node.apply(&bootstrap());
        node.apply(&Change::NodeUp {
            process: process(NodeId(1), 1),
            name: "one".into(),
            address: String::new(),
            zone: String::new(),
            data_dir_id: 0,
            version: version::LATEST,
            sessions_from: 0,
        });
        node
    }

    pub(crate) fn catalog(&self) -> &Catalog {
        self.machine.catalog()
    }

    pub(crate) fn apply(&mut self, change: &Change) -> Vec<Effect> {
        self.index += 1;
        let meta = Meta {
            index: self.index,
            term: 1,
            timestamp_ms: 1,
            version: version::LATEST,
        };
        let request = RequestId {
            node: NodeId(1),
            incarnation: 1,
            id: self.index,
        };
        let mut effects = Vec::new();
        self.machine
            .apply(&meta, &change.encode(request), &mut effects);
        effects
    }
}

pub(crate) fn process(node: NodeId, incarnation: u64) -> NodeIncarnation {
    NodeIncarnation { node, incarnation }
}

pub(crate) fn session(id: u64) -> SessionId {
    SessionId {
        node: NodeId(1),
        incarnation: 1,
        id,
    }
}

fn bootstrap() -> Change {
    Change::Bootstrap(Bootstrap {
        version: 1,
        cluster_id: "cluster".into(),
        token_key: "key".into(),
        defaults: Default::default(),
        vhost: "/".into(),
        permissions: None,
        user: AddUser {
            name: "guest".into(),
            password: None,
            tags: vec!["administrator".into()],
        },
    })
}

pub(crate) fn declare(name: &str) -> DeclareQueue {
    DeclareQueue {
        vhost: "/".into(),
        name: name.into(),
        durable: true,
        auto_delete: false,
        exclusive_owner: None,
        arguments: Table::new(),
        placement: Placement::replicated(vec![NodeId(1), NodeId(2), NodeId(3)], NodeId(1)),
    }
}
