//! Metrics of the shovels and federation links that this node runs.

use warren_admin::bridges::Listed;
use warren_bridge::definition::Job;
use warren_bridge::{State, Status};

use super::Scrape;
use super::text::{Number, Type, labels};

/// A metric's name after `warren_bridge_`, its help text, and how it is read. Names of counters end with `_total`.
type Figure = (&'static str, &'static str, fn(&Status) -> u64);

const OLDEST: &str = "oldest_unconfirmed_seconds";

#[rustfmt::skip]
const FIGURES: [Figure; 7] = [
    ("up", "Bridges that are connected and not blocked", |status| (status.state == State::Running).into()),
    ("forwarded_total", "Messages that the destination has confirmed", |status| status.forwarded),
    ("unroutable_total", "Those that its exchange has dropped", |status| status.unroutable),
    ("reconnects_total", "Attempts after a failure", |status| status.reconnects),
    ("backlog_messages", "Ready messages at the source", |status| status.backlog.unwrap_or(0)),
    ("unconfirmed_messages", "Messages on their way", |status| status.unconfirmed),
    (OLDEST, "The age of the oldest of them; without labels, the most of any bridge", |status| status.oldest_unconfirmed_ms / 1_000),
];

impl Scrape {
    pub(super) async fn bridges(&mut self) {
        let mut listed = self.api.admin.list_own_bridges();
        for (name, is_shovel, states) in [
            ("shovel_dynamic", true, "starting running blocked terminated"),
            ("federation_links", false, "starting running error"),
        ] {
            self.text.metric(name, Type::Gauge, "How many of them the node runs, by their state");
            for state in states.split(' ') {
                let matching = listed.iter().filter(|one| one.is_shovel() == is_shovel && one.state() == state);
                self.text.series(&labels([("status", state)]), Number::Integer(matching.count() as u64));
            }
        }
        listed.retain(|one| !self.wanted.per_object || self.wanted.has_vhost(&one.bridge.vhost));
        for (name, help, read) in FIGURES {
            let kind = if name.ends_with("_total") { Type::Counter } else { Type::Gauge };
            self.text.metric_with("warren_bridge_", name, kind, help);
            if !self.wanted.per_object {
                let values = listed.iter().map(|one| read(&one.status));
                let all = if name == OLDEST { values.max().unwrap_or(0) } else { values.sum() };
                self.text.series("", Number::Integer(all));
                continue;
            }
            for one in &listed {
                self.text.series(&labels_of(one), Number::Integer(read(&one.status)));
                self.text.pass_on().await;
            }
        }
    }
}

fn labels_of(Listed { bridge, .. }: &Listed) -> String {
    let vhost = ("vhost", bridge.vhost.as_str());
    match &bridge.job {
        Job::Shovel(_) => labels([vhost, ("shovel", &bridge.name)]),
        Job::Link(link) => {
            labels([vhost, ("upstream", &bridge.name), ("federated", &link.local), ("id", &bridge.id())])
        }
    }
}
