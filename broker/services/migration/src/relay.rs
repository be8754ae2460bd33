//! Relays clients to the broker that their vhost is moving from (the *source*): logs in there as
//! the client, and then does the IO for [`FrameRelay`].

use std::pin::{Pin, pin};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use rand::seq::SliceRandom as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use warren_bridge::FRAME_MAX;
use warren_bridge::dial_with_properties;
use warren_bridge::port::Error;
use warren_client::{Connection, Tuning};
use warren_codec::amqp091::{Method, ReplyCode, Table, Value};
use warren_codec::uri::Uri;
use warren_machines::metadata::View;
use warren_machines::metadata::migration::Stage;
use warren_model::output::Output;
use warren_net::connection::relay::{self, Relay, Socket};
use warren_proto::tls::Settings;
use warren_session::session::describe::ConnectionInfo;
use warren_session::session::{Reason, Refusal};

use crate::amqp::{RELAY_CLIENT_PROPERTY, parsed_source_uris};
use crate::frames::{CLOSE_STEP_TIMEOUT_MS, ClosePhase, FrameRelay, Side};

/// The client or the old broker is not read while this many bytes wait to be written to the other.
const OUTPUT_BYTES_MAX: usize = 64 << 10;
/// The least room for a read. Buffers grow with the frames that they get.
const READ_BUFFER_BYTES_MIN: usize = 4 << 10;
/// How long the side of a relay that is closed last may take to read the rest of its output.
const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a client waits after a failed login at the old broker, while an undone switch puts the
/// permissions back there.
const FAILED_LOGIN_DELAY: Duration = Duration::from_millis(500);

/// A node's connections that are relayed to the old brokers of migrating vhosts. Clones share them.
#[derive(Clone)]
pub struct Relays {
    view: View,
    tls: Settings,
    /// Tells the relayed connections that a vhost's stage may have changed.
    stage_changed_tx: watch::Sender<()>,
}

impl Relay for Relays {
    fn dial(
        &self,
        client: ConnectionInfo,
        password: Option<Bytes>,
    ) -> Pin<Box<dyn Future<Output = Result<relay::RelayRunner, Refusal>>>> {
        let relays = self.clone();
        Box::pin(async move {
            let source = relays.log_in(&client, password).await;
            let is_unlocking = || {
                matches!(
                    relays.view.catalog().migration_stage(&client.vhost),
                    Stage::Unlocking { .. }
                )
            };
            if source.is_err() && is_unlocking() {
                sleep(FAILED_LOGIN_DELAY).await;
            }

            let source = source?;
            let vhost = client.vhost;
            let start: relay::RelayRunner = Box::new(move |socket, input, stop_rx| {
                let stop = async move {
                    let mut stages = relays.stage_changed_tx.subscribe();
                    let is_locked = |(): &()| {
                        relays
                            .view
                            .catalog()
                            .migration_stage(&vhost)
                            .is_source_locked()
                    };
                    tokio::select! {
                        reason = stop_rx => reason.unwrap_or_default(),
                        _ = stages.wait_for(is_locked) => {
                            format!("vhost '{vhost}' moves to another broker: connect again")
                        }
                    }
                };
                Box::pin(relay_frames(socket, input, source, stop))
            });
            Ok(start)
        })
    }
}

impl Relays {
    /// Creates a node's relays. `tls` is the node's settings for connections to other brokers.
    pub(crate) fn new(view: View, tls: Settings) -> Self {
        Self {
            view,
            tls,
            stage_changed_tx: watch::Sender::new(()),
        }
    }

    /// Closes the connections whose vhosts are no longer relayed.
    pub(crate) fn on_stages_changed(&self) {
        self.stage_changed_tx.send_replace(());
    }

    /// Logs in at the source of a client's vhost with the client's credentials. Tries the source's
    /// nodes in random order.
    async fn log_in(
        &self,
        client: &ConnectionInfo,
        password: Option<Bytes>,
    ) -> Result<Connection, Refusal> {
        let vhost = &client.vhost;
        let refusal = |reason, why: &str| {
            Refusal::new(
                reason,
                format!("vhost '{vhost}' is still on its old broker, {why}"),
            )
        };
        let password = password.and_then(|password| String::from_utf8(password.into()).ok());
        let (Some(password), "amqp091") = (password, &*client.protocol_label) else {
            return Err(refusal(
                Reason::NoVhostAccess,
                "and only clients of AMQP 0-9-1 with a password are relayed",
            ));
        };
        if client.client_properties.contains(RELAY_CLIENT_PROPERTY) {
            return Err(refusal(
                Reason::NoVhostAccess,
                "whose address leads to a relay",
            ));
        }

        let properties = relayed_properties(client);
        let mut uris = self
            .view
            .catalog()
            .migration(vhost)
            .map(|record| parsed_source_uris(&record.source, ("", ""), vhost))
            .unwrap_or_default();
        uris.shuffle(&mut rand::rng());
        for mut uri in uris {
            apply_client_settings(&mut uri, client, &password);
            match dial_with_properties(&uri, &self.tls, properties.clone()).await {
                Ok(source) if source.tuning.frame_max < client.frame_max.min(FRAME_MAX) => {
                    return Err(refusal(
                        Reason::Forced,
                        &format!("whose frame_max is {}", source.tuning.frame_max),
                    ));
                }
                Ok(source) => return Ok(source),
                Err(error) if error.has_code(ReplyCode::NotAllowed) => {
                    return Err(source_refusal(Reason::NoVhostAccess, &error));
                }
                Err(error) if error.has_code(ReplyCode::AccessRefused) => {
                    return Err(source_refusal(Reason::AccessRefused, &error));
                }
                Err(error) => tracing::warn!(
                    uri = uri.redacted,
                    reason = error.text,
                    "a client cannot be relayed"
                ),
            }
        }
        Err(refusal(
            Reason::Forced,
            "which does not answer, or breaks off this client's handshake",
        ))
    }
}

/// The client's properties as the source gets them: marked as relayed, and asking to be told why a
/// login is refused.
fn relayed_properties(client: &ConnectionInfo) -> Table {
    let mut properties = client.client_properties.clone();
    properties.insert(RELAY_CLIENT_PROPERTY, client.peer.to_string());

    let capabilities = properties.get("capabilities").and_then(Value::as_table);
    let mut capabilities: Table = capabilities.cloned().unwrap_or_default();
    capabilities.insert("authentication_failure_close", true);
    properties.insert("capabilities", capabilities);
    properties
}

/// Gives a URI of the source the client's credentials, and the limits that the client has agreed
/// to.
fn apply_client_settings(uri: &mut Uri, client: &ConnectionInfo, password: &str) {
    uri.user = client.user.to_string();
    uri.password = password.to_owned();
    // The client must not get in by this node's certificate.
    uri.query.retain(|(key, _)| key != "auth_mechanism");

    let tuning = [
        ("heartbeat", client.timeout_s.into()),
        ("channel_max", client.channel_max.into()),
        ("frame_max", client.frame_max),
    ];
    let options = tuning.map(|(key, value)| (key.to_owned(), value.to_string()));
    uri.query.splice(..0, options);
}

/// Passes on the source's refusal of a login, without the reply code in front of its text.
fn source_refusal(reason: Reason, error: &Error) -> Refusal {
    let text = error
        .text
        .split_once(" - ")
        .map_or(&*error.text, |(_, text)| text);
    Refusal::new(reason, text)
}

/// The longest time that a phase of the close may last.
fn phase_timeout(phase: ClosePhase) -> Duration {
    if matches!(phase, ClosePhase::ClosingLast(_)) {
        FINAL_READ_TIMEOUT
    } else {
        Duration::from_millis(CLOSE_STEP_TIMEOUT_MS)
    }
}

/// Relays frames between a client and the source until both are closed. `from_client` is the input
/// that was read already. `stop` begins the close, and yields its reason.
async fn relay_frames(
    client: Socket,
    mut from_client: BytesMut,
    source: Connection,
    stop: impl Future<Output = String>,
) {
    let Tuning {
        frame_max,
        heartbeat_s,
        ..
    } = source.tuning;
    let mut from_source = BytesMut::from(source.socket.unparsed_input());
    let (mut reader, mut writer) = tokio::io::split(source.socket.stream);
    let mut frames = FrameRelay::default();
    let mut stop = pin!(stop);
    // What is being written. TLS must be given the same bytes until it has taken them.
    let mut to_client = Output::new();
    let mut to_source = Bytes::new();
    let mut has_client = true;
    let mut has_source = true;
    let mut phase = ClosePhase::Open;
    let mut phase_deadline = Instant::now();
    frames.send(Side::Client, &Method::ConnectionOpenOk {});
    let stall_timeout = 2 * Duration::from_secs(heartbeat_s.into());

    loop {
        frames.receive(Side::Client, &mut from_client, frame_max);
        // RabbitMQ sends properties in one frame, however large they are.
        frames.receive(Side::Source, &mut from_source, FRAME_MAX);
        let [for_client, for_source] = &mut frames.output;
        if to_client.is_empty() {
            to_client.put_slice(&for_client.split());
        }
        if to_source.is_empty() {
            to_source = for_source.split().freeze();
        }
        let reads_source = for_client.len() < OUTPUT_BYTES_MAX;
        let reads_client = for_source.len() < OUTPUT_BYTES_MAX;

        if phase != frames.phase {
            phase = frames.phase;
            phase_deadline = Instant::now() + phase_timeout(phase);
            // The source requeues what the client holds only when its socket is closed.
            if phase == ClosePhase::ClosingLast(Side::Client) {
                (reader, writer) = tokio::io::split(Box::new(tokio::io::empty()) as _);
            }
        }
        // The side that is left gets a shutdown, and so reads the end of its input. Closing its
        // socket could discard what it has not read.
        match phase {
            ClosePhase::Closed => return,
            ClosePhase::ClosingLast(Side::Client) if !has_source && to_client.is_empty() => {
                client.shut_down();
            }
            ClosePhase::ClosingLast(Side::Source) if !has_client && to_source.is_empty() => {
                let _ = tokio::time::timeout_at(phase_deadline, writer.shutdown()).await;
            }
            _ => {}
        }

        from_source.reserve(READ_BUFFER_BYTES_MIN);
        // A side that cannot be written to may still have input, and counts as lost once that is
        // read.
        tokio::select! {
            read = client.read(&mut from_client), if has_client && reads_client => {
                has_client = matches!(read, Ok(1..));
            }
            read = reader.read_buf(&mut from_source), if has_source && reads_source => {
                has_source = matches!(read, Ok(1..));
            }
            written = client.write(&mut to_client), if has_client && !to_client.is_empty() => {
                if written.is_err() {
                    to_client.clear();
                    has_client = reads_client;
                }
            }
            written = writer.write_buf(&mut to_source), if has_source && !to_source.is_empty() => {
                if written.is_err() {
                    to_source.clear();
                    has_source = reads_source;
                }
            }
            reason = &mut stop, if phase == ClosePhase::Open => frames.begin_close(reason),
            // While the client does not read, the source is not read either, so its close for
            // missed heartbeats would go unnoticed. Give up after two heartbeat intervals without
            // any IO.
            () = sleep(stall_timeout), if !reads_source && heartbeat_s > 0 => return,
            () = sleep_until(phase_deadline), if phase != ClosePhase::Open => frames.advance_close(),
        }

        if !has_client {
            frames.on_socket_closed(Side::Client);
        }
        if !has_source {
            frames.on_socket_closed(Side::Source);
        }
    }
}
