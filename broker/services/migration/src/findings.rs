//! What a plan says of a virtual host: what will not come along or behaves otherwise, and how long
//! the move takes.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use serde_json::Value;
use warren_machines::metadata::migration::{SourceBroker, SwitchAttempt, TransferMode};

use crate::export::Export;
use crate::listing::{Connection, DELIVERY_LIMIT_DEFAULT, Exchange, Listing, Queue};
use crate::source::is_version_3;

/// The default for the longest pause of a switch. A switch that needs longer is undone.
pub const PAUSE_MS_DEFAULT: u64 = 30_000;

// The estimate assumes these rough figures, for both brokers on one machine of two cores.
const SWITCH_MS: u64 = 1_200;
const QUEUE_MS: u64 = 2;
const STREAM_MS: u64 = 500;
const MESSAGES_PER_MS: u64 = 30;
const BYTES_PER_MS: u64 = 30_000;

/// Queues that would make the pause longer than this are proposed to follow. Many clients try to
/// connect for five seconds.
const SHORT_PAUSE_MS: u64 = 4_000;
/// A plan warns of messages that would wait at least this long once more.
const LONG_TIMER_MS: u64 = 60_000;
/// A finding names no more objects than this.
const NAMES_MAX: usize = 10;

/// What the findings and the estimate are derived from.
pub(crate) struct Assessment<'a> {
    pub(crate) vhost: &'a str,
    pub(crate) listing: &'a Listing,
    pub(crate) export: &'a Export,
    /// How long the source took to export its definitions.
    pub(crate) export_ms: u64,
    pub(crate) source: &'a SourceBroker,
    /// What a switch would do now, or why it would be refused.
    pub(crate) switch: &'a Result<SwitchAttempt, String>,
}

impl Assessment<'_> {
    /// About how long a switch would make the clients wait, in milliseconds.
    pub(crate) fn pause_ms(&self) -> u64 {
        let copying_ms: u64 = self.copied_queues().map(copy_ms).sum();
        SWITCH_MS + self.export_ms + copying_ms
    }

    pub(crate) fn findings(&self) -> Vec<String> {
        let mut notes = Notes {
            listing: self.listing,
            lines: Vec::new(),
        };
        if let Err(reason) = self.switch {
            notes.add(format!("a switch would be refused now: {reason}"));
        }

        self.check_clients(&mut notes);
        self.check_queues(&mut notes);
        if is_version_3(self.source) {
            self.check_queues_of_version_3(&mut notes);
        }
        self.check_routing(&mut notes);
        self.check_pause(&mut notes);

        if is_version_3(self.source) {
            notes.add(format!(
                "RabbitMQ {} takes messages of up to 128 MiB; amqp.message_size_max is 16 MiB here \
                 unless you set it",
                self.source.version
            ));
        }
        notes.add(
            "rabbitmq.conf, static shovels and tools that use the HTTP API do not come along; the \
             source will see this cluster's addresses",
        );
        notes.lines
    }

    fn check_clients(&self, notes: &mut Notes<'_>) {
        notes.name_users(
            "clients of the stream protocol are not relayed, and change their address at the \
             switch; their stored offsets and their producers' sequences are not moved",
            |client| client.protocol.contains("stream"),
        );
        notes.name_users(
            "MQTT clients are not relayed, and change their address at the switch; retained \
             messages are not moved",
            |client| client.protocol.contains("MQTT"),
        );
        notes.name_users(
            "STOMP clients are not relayed, and change their address at the switch; their durable \
             queues are moved",
            |client| client.protocol.contains("STOMP"),
        );
        notes.name_users(
            "users from LDAP or OAuth need the same auth_backends here, and the switch cannot lock \
             them out",
            |client| client.user != "none" && !self.export.has_user(&client.user),
        );
        notes.name_users(
            "clients with AMQP 1.0 or a login by certificate are not relayed, and change their \
             address at the switch",
            |client| client.protocol.contains("AMQP 1") || client.auth_mechanism == "EXTERNAL",
        );
        notes.name_users(
            "the source may admit this user only from its own machine",
            |client| client.user == "guest",
        );
        notes.name_users(
            "clients log in as the migration's administrator, whom the switch cannot lock out",
            |client| client.user == self.source.user,
        );
        notes.name_users(
            "these users have other vhosts too; switch those together that one application uses",
            |client| self.export.has_permission_outside(self.vhost, &client.user),
        );
    }

    fn check_queues(&self, notes: &mut Notes<'_>) {
        notes.name_queues(
            "exclusive and auto-delete queues end with their messages at the switch, as in a \
             restart",
            Queue::ends_with_clients,
        );
        notes.name_queues(
            "transient queues move to one node, and end with it",
            |queue| queue.is_durable == Some(false) && !queue.ends_with_clients(),
        );
        notes.name_queues(
            "queues may expire before their consumers are back",
            |queue| duration_ms(queue, "expires").is_some_and(|ms| ms < 5 * SHORT_PAUSE_MS),
        );
        notes.name_queues(
            "these queues follow by shovels, so their new messages overtake the old ones",
            |queue| self.transfer_mode(queue).is_shoveled_after_switch(),
        );
        notes.name_queues(
            "streams are copied with offsets from 0 and with new times; offsets that readers have \
             stored do not fit",
            Queue::is_stream,
        );
        notes.name_queues("the time to live of moved messages starts again", |queue| {
            queue.has_setting("message-ttl")
        });
        notes.name_queues(
            "the source may go on putting messages into these queues, so shovels collect them \
             until you delete those",
            |queue| self.transfer_mode(queue).expects_late_messages(),
        );
        notes.name_queues(
            "messages wait to become dead letters, and will wait their whole time again; to avoid \
             that, switch when these queues are empty",
            |queue| is_long_timer(queue) && queue.message_count() > 0,
        );
    }

    fn check_queues_of_version_3(&self, notes: &mut Notes<'_>) {
        let new_delivery_limit = format!(
            "quorum queues have no delivery limit in {}, and here one of {DELIVERY_LIMIT_DEFAULT}, \
             after which a message is dropped or dead-lettered. To keep that away, give them a \
             policy with \"delivery-limit\": -1 here after the switch",
            self.source.version
        );
        notes.name_queues(&new_delivery_limit, |queue| {
            queue.is_quorum() && queue.delivery_limit(self.source).is_none()
        });
        notes.name_queues(
            "the counts in x-death begin again when a client publishes a message anew; an \
             application that counts its retries so needs a header of its own, or has to reject \
             the message",
            |queue| queue.has_setting("dead-letter-exchange"),
        );
        notes.name_queues(
            "mirroring policies have no effect, because every durable queue is replicated",
            |queue| queue.has_setting("ha-mode"),
        );
    }

    /// Checks the exchanges, the bindings and the bridges.
    fn check_routing(&self, notes: &mut Notes<'_>) {
        notes.name_exchanges(
            "the source does not tell in which order hash exchanges were bound. They are bound in \
             the order of the queues' names and numbers; if that was another, keys go to other \
             queues than before",
            |exchange| self.depends_on_binding_order(exchange),
        );
        notes.name_exchanges(
            "headers are hashed as in RabbitMQ 3.13 and later, which differs from earlier versions",
            |exchange| {
                let header = exchange.argument("hash-header");
                is_version_3(self.source) && header.is_some_and(|header| !header.is_null())
            },
        );
        notes.name_queues(
            "other brokers' federation links must be pointed here",
            |queue| queue.has_setting("internal-purpose"),
        );
        notes.name_exchanges(
            "delayed messages cannot be read out: the source must run until the last is due, and \
             routes them by its own bindings",
            Exchange::is_delayed,
        );

        let parameters = self.listing.parameters.iter();
        let bridges = parameters.filter(|parameter| parameter.is_bridge());
        notes.name(
            "shovels and upstreams start here at the switch, and are removed at the source; a URI \
             that names the source must be changed then",
            bridges.map(|bridge| bridge.name.as_str()),
        );
        notes.name(
            "an export loses the types within a binding's arrays and tables, so applications must \
             bind these again",
            self.export.destinations_of_nested_bindings(self.vhost),
        );
    }

    fn depends_on_binding_order(&self, exchange: &Exchange) -> bool {
        let kind = match exchange.argument("x-delayed-type") {
            Some(inner_kind) => inner_kind.as_str().unwrap_or_default(),
            None => &exchange.kind,
        };
        kind == "x-consistent-hash" || (kind == "x-modulus-hash" && is_version_3(self.source))
    }

    /// Proposes the queues that should follow to keep the pause short, and a limit for the pause.
    fn check_pause(&self, notes: &mut Notes<'_>) {
        let pause_ms = self.pause_ms();
        let mut slowest_first: Vec<&Queue> = self.copied_queues().collect();
        slowest_first.sort_by_key(|queue| Reverse(copy_ms(queue)));

        let mut shortened_ms = pause_ms;
        let mut options = String::new();
        for queue in slowest_first.into_iter().take(NAMES_MAX) {
            let is_worth_following = !queue.is_auto_delete && copy_ms(queue) > SHORT_PAUSE_MS / 10;
            if shortened_ms > SHORT_PAUSE_MS && is_worth_following {
                shortened_ms -= copy_ms(queue);
                options += &format!(" --follow '{}'", queue.name);
            }
        }
        if !options.is_empty() {
            let seconds = shortened_ms.div_ceil(1_000);
            notes.add(format!(
                "`migrate switch{options}` would pause for about {seconds} s; new messages then \
                 overtake the old ones in those queues"
            ));
        }

        if pause_ms > PAUSE_MS_DEFAULT {
            let seconds = pause_ms.div_ceil(1_000);
            notes.add(format!(
                "copying all messages needs --max-pause {seconds} or more"
            ));
        }
    }

    /// The queues whose messages are copied during the pause.
    fn copied_queues(&self) -> impl Iterator<Item = &Queue> {
        let queues = self.listing.shared_queues();
        queues.filter(|queue| !self.transfer_mode(queue).is_shoveled_after_switch())
    }

    fn transfer_mode(&self, queue: &Queue) -> TransferMode {
        let switch = self.switch.as_ref().ok();
        match switch.and_then(|switch| switch.queues.get(&queue.name)) {
            Some(transfer) => transfer.way,
            None => TransferMode::Copied,
        }
    }
}

/// About how long a queue's messages take to copy, in milliseconds.
fn copy_ms(queue: &Queue) -> u64 {
    let count = queue.message_count();
    let mut total_ms = (count / MESSAGES_PER_MS).max(queue.message_bytes / BYTES_PER_MS);
    if count > 0 {
        total_ms += QUEUE_MS;
    }
    if queue.is_stream() {
        total_ms += STREAM_MS;
    }
    total_ms
}

fn duration_ms(queue: &Queue, setting: &str) -> Option<u64> {
    queue.setting(setting).and_then(Value::as_u64)
}

/// Whether the queue holds its messages for a long time, in order to dead-letter them then.
fn is_long_timer(queue: &Queue) -> bool {
    duration_ms(queue, "message-ttl").is_some_and(|ms| ms >= LONG_TIMER_MS)
        && queue.has_setting("dead-letter-exchange")
}

/// The findings so far. One that names objects is left out if it applies to none.
struct Notes<'a> {
    listing: &'a Listing,
    lines: Vec<String>,
}

impl Notes<'_> {
    fn add(&mut self, finding: impl Into<String>) {
        self.lines.push(finding.into());
    }

    fn name_users(&mut self, finding: &str, applies: impl Fn(&Connection) -> bool) {
        let clients = self.listing.connections.iter();
        let concerned = clients.filter(|client| applies(client));
        self.name(finding, concerned.map(|client| client.user.as_str()));
    }

    fn name_queues(&mut self, finding: &str, applies: impl Fn(&Queue) -> bool) {
        let concerned = self.listing.queues.iter().filter(|queue| applies(queue));
        self.name(finding, concerned.map(|queue| queue.name.as_str()));
    }

    fn name_exchanges(&mut self, finding: &str, applies: impl Fn(&Exchange) -> bool) {
        let exchanges = self.listing.exchanges.iter();
        let concerned = exchanges.filter(|exchange| applies(exchange));
        self.name(finding, concerned.map(|exchange| exchange.name.as_str()));
    }

    fn name<'n>(&mut self, finding: &str, names: impl Iterator<Item = &'n str>) {
        let names: BTreeSet<&str> = names.collect();
        if names.is_empty() {
            return;
        }

        let first_names = names.iter().take(NAMES_MAX);
        let mut shown: Vec<String> = first_names.map(|name| format!("'{name}'")).collect();
        if names.len() > NAMES_MAX {
            shown.push(format!("and {} more", names.len() - NAMES_MAX));
        }
        self.add(format!("{finding}: {}", shown.join(", ")));
    }
}
