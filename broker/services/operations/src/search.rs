//! Searches objects of all kinds by name.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Effect, Failure, Handlers, Operation, Row, Scope};

use crate::Broker;
use crate::queues::visible_vhosts;

/// The maximum number of results of each kind.
const RESULTS_MAX: usize = 8;

pub(crate) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<Search>(broker);
}

/// Finds queues, exchanges, virtual hosts, users and nodes whose names contain a text. Only
/// administrators find virtual hosts and users, and only monitors find nodes.
#[derive(Deserialize, JsonSchema)]
pub struct Search {
    /// What a name must contain, in upper or lower case.
    #[serde(default)]
    pub text: String,
}

/// An object that a search has found.
#[derive(Serialize, JsonSchema)]
pub struct SearchResult {
    pub kind: SearchResultKind,
    /// Empty unless the object is a queue or an exchange.
    pub vhost: String,
    pub name: String,
}

#[derive(Clone, Copy, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum SearchResultKind {
    Queue,
    Exchange,
    Vhost,
    User,
    Node,
}

impl Row for SearchResult {
    fn name(&self) -> &str {
        &self.name
    }

    fn scope(&self) -> Scope<'_> {
        match self.kind {
            SearchResultKind::Queue | SearchResultKind::Exchange => Scope::Vhost(&self.vhost),
            SearchResultKind::Vhost => Scope::Vhost(&self.name),
            SearchResultKind::User | SearchResultKind::Node => Scope::Cluster,
        }
    }
}

impl Operation for Search {
    const NAME: &str = "search";
    const ACCESS: Access = Access::Management;
    type Reply = Vec<SearchResult>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::VisibleVhosts
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Self::Reply, Failure> {
        let text = self.text.trim().to_lowercase();
        let catalog = broker.catalog();
        let vhosts = visible_vhosts(&catalog, caller);

        let queues = vhosts
            .iter()
            .flat_map(|vhost| catalog.queues(vhost))
            .map(|queue| Candidate::in_vhost(&queue.vhost, &queue.name));
        let mut results = best_matches(&text, SearchResultKind::Queue, queues);

        let exchanges = vhosts
            .iter()
            .flat_map(|vhost| catalog.exchanges(vhost))
            .filter(|exchange| !exchange.name.is_empty())
            .map(|exchange| Candidate::in_vhost(&exchange.vhost, &exchange.name));
        results.extend(best_matches(&text, SearchResultKind::Exchange, exchanges));

        if caller.is_administrator() {
            let vhosts = vhosts.iter().map(|vhost| Candidate::global(vhost));
            results.extend(best_matches(&text, SearchResultKind::Vhost, vhosts));

            let users = catalog.users().map(|user| Candidate::global(&user.name));
            results.extend(best_matches(&text, SearchResultKind::User, users));
        }
        if caller.is_monitor() {
            let nodes = broker.nodes();
            let nodes = nodes.values().map(|name| Candidate::global(name));
            results.extend(best_matches(&text, SearchResultKind::Node, nodes));
        }
        Ok(results)
    }
}

/// An object whose name may match.
struct Candidate<'a> {
    vhost: &'a str,
    name: &'a str,
}

impl<'a> Candidate<'a> {
    fn in_vhost(vhost: &'a str, name: &'a str) -> Self {
        Self { vhost, name }
    }

    fn global(name: &'a str) -> Self {
        Self { vhost: "", name }
    }
}

/// The first few candidates whose names contain `text`, which is in lower case. Prefix matches come
/// first.
fn best_matches<'a>(
    text: &str,
    kind: SearchResultKind,
    candidates: impl Iterator<Item = Candidate<'a>>,
) -> Vec<SearchResult> {
    let mut prefix_matches = Vec::new();
    let mut other_matches = Vec::new();
    for candidate in candidates {
        match candidate.name.to_lowercase().find(text) {
            Some(0) => prefix_matches.push(candidate),
            Some(_) if other_matches.len() < RESULTS_MAX => other_matches.push(candidate),
            _ => {}
        }
        if prefix_matches.len() == RESULTS_MAX {
            break;
        }
    }

    let matches = prefix_matches.into_iter().chain(other_matches);
    let results = matches.take(RESULTS_MAX).map(|found| SearchResult {
        kind,
        vhost: found.vhost.to_owned(),
        name: found.name.to_owned(),
    });
    results.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_begin_with_the_text_come_first() {
        let candidates = ["reorder", "other", "Order.new", "order"].map(Candidate::global);
        let results = best_matches("order", SearchResultKind::User, candidates.into_iter());
        let names: Vec<&str> = results.iter().map(|result| result.name.as_str()).collect();
        assert_eq!(names, ["Order.new", "order", "reorder"]);
    }
}
