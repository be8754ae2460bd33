//! Channel 0: the methods of the class connection, and exceptions that close a channel or the
//! connection.

use warren_codec::amqp091::frame::{self, Frame, Kind};
use warren_codec::amqp091::method::peek_method_id;
use warren_codec::amqp091::{Exception, Method, ReplyCode};
use warren_machines::auth::ClaimedIdentity;
use warren_session::session::lifecycle::SHUTDOWN_STAGE_TIMEOUT_MS;
use warren_session::session::{CloseMode, HandshakeError, Phase, Refusal};

use super::{CONTROL_CHANNEL, Connection, PendingClose, handshake};
use crate::LEGACY_PROTOCOL_HEADER;
use crate::channel::client::Capabilities;

/// Class and method ids of connection.open and connection.update-secret.
const CONNECTION_OPEN_ID: (u16, u16) = (10, 40);
const UPDATE_SECRET_ID: (u16, u16) = (10, 70);
/// Maximum frame size before tuning. connection.start-ok with a token and many client properties
/// must fit.
const FRAME_MAX_BEFORE_TUNING: u32 = 64 << 10;

impl Connection {
    /// Answers the client's protocol header with connection.start. A client of another version gets
    /// the supported header instead, and is disconnected.
    pub(super) fn on_protocol_header(&mut self, header: [u8; 8]) {
        self.has_protocol_header = true;
        let session = &mut self.client.session;
        if ![frame::PROTOCOL_HEADER, LEGACY_PROTOCOL_HEADER].contains(&header) {
            let reason = format!("unsupported protocol header {}", header.escape_ascii());
            session.log_error("a handshake was refused", reason);
            session.output_mut().put_slice(&frame::PROTOCOL_HEADER);
            return session.begin_close(CloseMode::AfterOutput);
        }
        self.client.frame_max = FRAME_MAX_BEFORE_TUNING.min(session.limits().frame_max);
        let start = handshake::build_connection_start(session);
        self.client.send_method(CONTROL_CHANNEL, &start);
    }

    /// Handles a frame on channel 0.
    pub(super) fn on_control_frame(&mut self, frame: &Frame) {
        if frame.kind != Kind::Method {
            let fault = Exception::new(
                ReplyCode::UnexpectedFrame,
                "expected method frame, got non method frame instead",
            );
            return self.close_with_exception(CONTROL_CHANNEL, fault);
        }
        let method = match Method::decode_limited(&frame.payload) {
            Ok(method) => method,
            Err(error) => {
                let id = peek_method_id(&frame.payload).unwrap_or_default();
                return self.close_with_exception(
                    CONTROL_CHANNEL,
                    Exception::from(error).caused_by_method(id),
                );
            }
        };
        let id = method.id();
        if let Err(fault) = self.on_control_method(method) {
            self.close_with_exception(CONTROL_CHANNEL, fault.caused_by_method(id));
        }
    }

    /// Handles a method of the class connection, if the session's phase allows it.
    fn on_control_method(&mut self, method: Method) -> Result<(), Exception> {
        let session = &mut self.client.session;
        match (session.phase(), method) {
            (Phase::Closing, Method::ConnectionCloseOk {}) => {
                session.begin_close(CloseMode::AfterOutput)
            }
            (Phase::Closing, Method::ConnectionClose { .. }) => {
                self.client
                    .send_method(CONTROL_CHANNEL, &Method::ConnectionCloseOk {});
            }
            (Phase::Closing, _) => {}
            (
                Phase::Starting,
                Method::ConnectionStartOk {
                    client_properties,
                    mechanism,
                    response,
                    ..
                },
            ) => {
                self.client.capabilities = Capabilities::from_client_properties(&client_properties);
                let identity = match session.set_client_properties(&client_properties) {
                    Ok(()) => ClaimedIdentity::from_sasl(&mechanism, &response)
                        .map_err(HandshakeError::unreadable),
                    Err(error) => Err(HandshakeError::ClientProperties(error)),
                };
                session.log_in(identity);
            }
            (
                Phase::Tuning,
                Method::ConnectionTuneOk {
                    channel_max,
                    frame_max,
                    heartbeat,
                },
            ) => {
                let tuned = handshake::negotiate_limits(session.limits(), channel_max, frame_max)?;
                self.client.frame_max = tuned.frame_max;
                self.channel_max = tuned.channel_max;
                let heartbeat_ms = u64::from(heartbeat) * 1_000;
                session.set_heartbeats(heartbeat_ms, heartbeat_ms);
            }
            (Phase::Opening, Method::ConnectionOpen { virtual_host }) => {
                session.open_vhost(&virtual_host);
            }
            (
                Phase::Tuning | Phase::Opening | Phase::Running,
                Method::ConnectionClose { reply_text, .. },
            ) => {
                if self.pending_close.is_none() {
                    self.pending_close = Some(PendingClose {
                        reply_text,
                        deadline_ms: session.now_ms() + SHUTDOWN_STAGE_TIMEOUT_MS,
                    });
                }
                self.finish_close_if_due();
            }
            (Phase::Running, Method::ConnectionUpdateSecret { new_secret, .. }) => {
                if let Some(poison) = &session.limits().panic_trigger_secret {
                    assert!(
                        new_secret != poison.as_bytes(),
                        "a test has asked for this panic"
                    );
                }
                let checks_password = false;
                session.renew_token(&new_secret, checks_password);
            }
            (phase, _) => {
                let text = format!("unexpected method in connection state {}", phase.name());
                return Err(Exception::new(ReplyCode::ChannelError, text));
            }
        }
        Ok(())
    }

    /// Sends connection.tune, which offers these limits to a client that has logged in.
    pub(super) fn on_logged_in(&mut self, channel_max: u16, frame_max: u32) {
        self.client.frame_max = frame_max;
        let tune = Method::ConnectionTune {
            channel_max,
            frame_max,
            heartbeat: self.client.session.limits().heartbeat_s,
        };
        self.client.send_method(CONTROL_CHANNEL, &tune);
    }

    /// Tells the client why its login has failed, if it understands connection.close at this point.
    pub(super) fn on_login_refused(&mut self, refusal: Refusal) {
        if self.client.capabilities.authentication_failure_close {
            self.client.send_method(
                CONTROL_CHANNEL,
                &Exception::from(refusal).to_connection_close(),
            );
            self.client
                .session
                .begin_close(CloseMode::AwaitClientAnswer);
        }
    }

    /// Answers connection.open.
    pub(super) fn on_vhost_opened(&mut self, result: Result<(), Refusal>) {
        match result {
            Ok(()) => self
                .client
                .send_method(CONTROL_CHANNEL, &Method::ConnectionOpenOk {}),
            Err(refusal) => self.close_with_exception(
                CONTROL_CHANNEL,
                Exception::from(refusal).caused_by_method(CONNECTION_OPEN_ID),
            ),
        }
    }

    /// Completes the client's connection.close once the channels have handled the frames before it,
    /// such as publishes after a no-wait method, or once its deadline has passed.
    pub(super) fn finish_close_if_due(&mut self) {
        let Some(close) = &self.pending_close else {
            return;
        };
        let session = &mut self.client.session;
        let has_handled_all = self.buffered_frame_bytes == 0 && session.may_execute_frames();
        if has_handled_all || session.now_ms() >= close.deadline_ms {
            session.begin_close(CloseMode::ByClient(&close.reply_text));
            self.pending_close = None;
        }
    }

    /// Answers connection.update-secret.
    pub(super) fn on_token_renewed(&mut self, result: Result<(), Refusal>) {
        match result {
            Ok(()) => self
                .client
                .send_method(CONTROL_CHANNEL, &Method::ConnectionUpdateSecretOk {}),
            Err(refusal) => {
                self.close_with_exception(
                    CONTROL_CHANNEL,
                    Exception::from(refusal).caused_by_method(UPDATE_SECRET_ID),
                );
            }
        }
    }

    /// Closes the channel with this number because of an exception. A hard exception, or one on
    /// channel 0, closes the whole connection. Every exception goes through this function.
    pub(super) fn close_with_exception(&mut self, number: u16, fault: Exception) {
        if number == CONTROL_CHANNEL || fault.code.is_hard() {
            if self.client.session.phase().reports_errors_to_client() {
                self.client
                    .session
                    .log_channel_error("connection closed", number, &fault);
                self.client
                    .send_method(CONTROL_CHANNEL, &fault.to_connection_close());
            } else if self.client.session.phase() == Phase::Starting {
                self.client
                    .session
                    .log_error("a handshake was refused", &fault);
            }
            self.client.session.begin_close(CloseMode::WithError);
            self.drop_channels();
        } else if let Some(channel) = self.channels.get_mut(&number) {
            self.client
                .session
                .log_channel_error("channel closed", number, &fault);
            channel.release_resources(&mut self.client);
            self.client.send_method(number, &fault.to_channel_close());
            self.resumable_channels.push(number);
        }
    }
}
