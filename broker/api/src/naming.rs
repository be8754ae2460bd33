//! Resolves node names, including RabbitMQ's.
//!
//! In RabbitMQ, `rabbit@mq2` is the node `rabbit` on host `mq2`, and `rabbit` is short for
//! `rabbit@` and the local host. Scripts and playbooks use these names, so a node with a plain name
//! such as `warren2` can also be addressed as `rabbit@HOST`. A name that matches no node or several
//! nodes is an error: a command such as `purge_queue` must never reach a node other than the one
//! that was named.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_machines::metadata::Catalog;

use crate::Document;

/// RabbitMQ's default for the part of a node's name before the `@`.
const DEFAULT_NAME: &str = "rabbit";

/// A node's name and advertised address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct MemberRow {
    pub name: String,
    pub address: String,
}

impl Document for MemberRow {}

impl MemberRow {
    /// All members of the cluster.
    pub fn all(catalog: &Catalog) -> Vec<Self> {
        let members = catalog.nodes().map(|(_, node)| Self {
            name: node.name.clone(),
            address: node.address.clone(),
        });
        members.collect()
    }
}

/// A node of the cluster.
#[derive(Debug, Clone, Copy)]
pub struct Known<'a> {
    pub name: &'a str,
    /// The host part of the node's cluster address.
    pub host: &'a str,
}

impl<'a> Known<'a> {
    /// Describes a node by its name and the host of `address`, which is `host:port`.
    pub fn new(name: &'a str, address: &'a str) -> Self {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        Self { name, host }
    }
}

/// The machine on which the command runs.
#[derive(Debug, Clone, Copy)]
pub struct Here<'a> {
    pub host: &'a str,
    /// The name of the local node, if known.
    pub node: Option<&'a str>,
}

/// The member that `wanted` refers to on the node `own`. The address is empty for that node itself.
pub fn find_member(wanted: &str, own: &str, others: &[MemberRow]) -> Option<MemberRow> {
    let known: Vec<Known<'_>> = others
        .iter()
        .map(|other| Known::new(&other.name, &other.address))
        .collect();
    let host = warren_host::process::host_name();
    let name = find(
        wanted,
        Here {
            host: &host,
            node: Some(own),
        },
        &known,
    )?;
    let other = others.iter().find(|other| other.name == name).cloned();
    other.or_else(|| {
        Some(MemberRow {
            name: name.to_owned(),
            address: String::new(),
        })
    })
}

/// The name of the node that `wanted` refers to.
pub fn find<'a>(wanted: &str, here: Here<'a>, nodes: &[Known<'a>]) -> Option<&'a str> {
    let names = || nodes.iter().map(|node| node.name).chain(here.node);
    if let Some(name) = names().find(|name| *name == wanted) {
        return Some(name);
    }
    let (name, host) = wanted.split_once('@').unwrap_or((wanted, here.host));
    let is_named = |node: &&str| {
        node.split_once('@')
            .is_some_and(|(own, at)| own == name && is_same(at, host))
    };
    if let Some(found) = names().find(is_named) {
        return Some(found);
    }
    if name != DEFAULT_NAME {
        return None;
    }
    let is_plain = |node: &str| !node.contains('@');
    if is_local(host) || is_same(host, here.host) {
        return here.node.filter(|node| is_plain(node));
    }
    let mut there = nodes.iter().filter(|node| {
        is_plain(node.name) && (is_same(node.name, host) || is_same(node.host, host))
    });
    match (there.next(), there.next()) {
        (Some(node), None) => Some(node.name),
        _ => None,
    }
}

/// Whether two host names are the same, one of them possibly without its domain: `mq2` and
/// `mq2.example.com`.
fn is_same(one: &str, other: &str) -> bool {
    let extends = |long: &str, short: &str| {
        long.strip_prefix(short)
            .is_some_and(|rest| rest.starts_with('.') && !short.contains('.'))
    };
    let is_address = |host: &str| host.parse::<std::net::IpAddr>().is_ok();
    one == other
        || !is_address(one) && !is_address(other) && (extends(one, other) || extends(other, one))
}

fn is_local(host: &str) -> bool {
    host == "localhost"
        || host
            .parse::<std::net::IpAddr>()
            .is_ok_and(|ip| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A test case: the name to resolve, the local node, the nodes of the cluster, and the expected
    /// node.
    type Case<'a> = (&'a str, Option<&'a str>, &'a [Known<'a>], Option<&'a str>);

    #[test]
    fn a_name_resolves_to_one_node_or_none() {
        let ours = [
            Known {
                name: "warren1",
                host: "mq1",
            },
            Known {
                name: "warren2",
                host: "mq2.example.com",
            },
            Known {
                name: "mq3",
                host: "10.0.0.3",
            },
        ];
        let moved = [
            Known {
                name: "rabbit@mq1",
                host: "mq1",
            },
            Known {
                name: "rabbit@mq2",
                host: "mq2",
            },
        ];
        let one_machine = [
            Known {
                name: "warren1",
                host: "127.0.0.1",
            },
            Known {
                name: "warren2",
                host: "127.0.0.1",
            },
        ];
        let here = |node| Here { host: "mq1", node };
        let cases: [Case<'_>; 20] = [
            ("warren2", Some("warren1"), &ours, Some("warren2")),
            ("rabbit", Some("warren1"), &ours, Some("warren1")),
            ("rabbit@mq1", Some("warren1"), &ours, Some("warren1")),
            (
                "rabbit@mq1.example.com",
                Some("warren1"),
                &ours,
                Some("warren1"),
            ),
            ("rabbit@localhost", Some("warren1"), &ours, Some("warren1")),
            ("rabbit@mq2", Some("warren1"), &ours, Some("warren2")),
            ("rabbit@mq3", Some("warren1"), &ours, Some("mq3")),
            ("rabbit@10.0.0.3", Some("warren1"), &ours, Some("mq3")),
            ("rabbit@mq4", Some("warren1"), &ours, None),
            ("hare", Some("warren1"), &ours, None),
            ("hare@mq1", Some("warren1"), &ours, None),
            // The local node's name is not known.
            ("rabbit", None, &ours, None),
            ("rabbit", Some("rabbit@mq1"), &moved, Some("rabbit@mq1")),
            ("rabbit@mq2", Some("rabbit@mq1"), &moved, Some("rabbit@mq2")),
            (
                "rabbit@mq2.example.com",
                Some("rabbit@mq1"),
                &moved,
                Some("rabbit@mq2"),
            ),
            ("rabbit@mq3", Some("rabbit@mq1"), &moved, None),
            ("rabbit@localhost", Some("rabbit@mq1"), &moved, None),
            ("rabbit", Some("hare@mq1"), &[], None),
            ("rabbit", Some("warren2"), &one_machine, Some("warren2")),
            ("rabbit@mq2", Some("warren1"), &one_machine, None),
        ];
        for (wanted, node, nodes, expected) in cases {
            assert_eq!(
                find(wanted, here(node), nodes),
                expected,
                "{wanted} beside {node:?}"
            );
        }
    }
}
