//! Channel 0: the methods of the class connection, and faults that close a channel or the
//! connection.

use warren_codec::amqp091::frame::{self, Frame, Kind};
use warren_codec::amqp091::method::peek_id;
use warren_codec::amqp091::{Fault, Method, ReplyCode};
use warren_machines::auth::Identity;
use warren_session::session::life::LINGER_MS;
use warren_session::session::{End, HandshakeError, Phase, Refusal};

use super::{CONTROL_CHANNEL, Connection, PendingClose, handshake};
use crate::OLD_HEADER;
use crate::channel::client::Capabilities;

/// Class and method ids of connection.open and connection.update-secret.
const OPEN: (u16, u16) = (10, 40);
const UPDATE_SECRET: (u16, u16) = (10, 70);
/// Maximum frame size before tuning. connection.start-ok with a token and many client properties
/// must fit.
const FRAME_MAX_UNTUNED: u32 = 64 << 10;

impl Connection {
    /// Answers the client's protocol header with connection.start. A client of another version gets
    /// the supported header instead, and is disconnected.
    pub(super) fn on_header(&mut self, header: [u8; 8]) {
        self.has_header = true;
        let session = &mut self.client.session;
        if ![frame::PROTOCOL_HEADER, OLD_HEADER].contains(&header) {
            session.output_mut().put_slice(&frame::PROTOCOL_HEADER);
            return session.end(End::AfterOutput);
        }
        self.client.frame_max = FRAME_MAX_UNTUNED.min(session.limits().frame_max);
        let start = handshake::start(session);
        self.client.reply(CONTROL_CHANNEL, &start);
    }

    /// Handles a frame on channel 0.
    pub(super) fn on_control_frame(&mut self, frame: &Frame) {
        if frame.kind != Kind::Method {
            let fault = Fault::new(
                ReplyCode::UnexpectedFrame,
                "expected method frame, got non method frame instead",
            );
            return self.close_with_fault(CONTROL_CHANNEL, fault);
        }
        let method = match Method::decode_limited(&frame.payload) {
            Ok(method) => method,
            Err(error) => {
                let id = peek_id(&frame.payload).unwrap_or_default();
                return self.close_with_fault(CONTROL_CHANNEL, Fault::from(error).of(id));
            }
        };
        let id = method.id();
        if let Err(fault) = self.on_control_method(method) {
            self.close_with_fault(CONTROL_CHANNEL, fault.of(id));
        }
    }

    /// Handles a method of the class connection, if the session's phase allows it.
    fn on_control_method(&mut self, method: Method) -> Result<(), Fault> {
        let session = &mut self.client.session;
        match (session.phase(), method) {
            (Phase::Closing, Method::ConnectionCloseOk {}) => session.end(End::AfterOutput),
            (Phase::Closing, Method::ConnectionClose { .. }) => {
                self.client
                    .reply(CONTROL_CHANNEL, &Method::ConnectionCloseOk {});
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
                let identity = match session.introduce(&client_properties) {
                    Ok(()) => Identity::from_sasl(&mechanism, &response)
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
                let tuned = handshake::tune(session.limits(), channel_max, frame_max)?;
                self.client.frame_max = tuned.frame_max;
                self.channel_max = tuned.channel_max;
                let heartbeat_ms = u64::from(heartbeat) * 1_000;
                session.tune(heartbeat_ms, heartbeat_ms);
            }
            (Phase::Opening, Method::ConnectionOpen { virtual_host }) => {
                session.open(&virtual_host);
            }
            (
                Phase::Tuning | Phase::Opening | Phase::Running,
                Method::ConnectionClose { reply_text, .. },
            ) => {
                if self.pending_close.is_none() {
                    self.pending_close = Some(PendingClose {
                        reply_text,
                        deadline_ms: session.now_ms() + LINGER_MS,
                    });
                }
                self.continue_close();
            }
            (Phase::Running, Method::ConnectionUpdateSecret { new_secret, .. }) => {
                if let Some(poison) = &session.limits().panics_on {
                    assert!(
                        new_secret != poison.as_bytes(),
                        "a test has asked for this panic"
                    );
                }
                let checks_password = false;
                session.renew(&new_secret, checks_password);
            }
            (phase, _) => {
                let text = format!("unexpected method in connection state {}", phase.name());
                return Err(Fault::new(ReplyCode::ChannelError, text));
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
        self.client.reply(CONTROL_CHANNEL, &tune);
    }

    /// Tells the client why its login has failed, if it understands connection.close at this point.
    pub(super) fn on_login_refused(&mut self, refusal: Refusal) {
        if self.client.capabilities.authentication_failure_close {
            self.client
                .reply(CONTROL_CHANNEL, &Fault::from(refusal).connection_close());
            self.client.session.end(End::AwaitAnswer);
        }
    }

    /// Answers connection.open.
    pub(super) fn on_opened(&mut self, result: Result<(), Refusal>) {
        match result {
            Ok(()) => self
                .client
                .reply(CONTROL_CHANNEL, &Method::ConnectionOpenOk {}),
            Err(refusal) => self.close_with_fault(CONTROL_CHANNEL, Fault::from(refusal).of(OPEN)),
        }
    }

    /// Completes the client's connection.close once the channels have handled the frames before it,
    /// such as publishes after a no-wait method, or once its deadline has passed.
    pub(super) fn continue_close(&mut self) {
        let Some(close) = &self.pending_close else {
            return;
        };
        let session = &mut self.client.session;
        let has_handled_all = self.held_bytes == 0 && session.may_work();
        if has_handled_all || session.now_ms() >= close.deadline_ms {
            session.end(End::ByClient(&close.reply_text));
            self.pending_close = None;
        }
    }

    /// Answers connection.update-secret.
    pub(super) fn on_renewed(&mut self, result: Result<(), Refusal>) {
        match result {
            Ok(()) => self
                .client
                .reply(CONTROL_CHANNEL, &Method::ConnectionUpdateSecretOk {}),
            Err(refusal) => {
                self.close_with_fault(CONTROL_CHANNEL, Fault::from(refusal).of(UPDATE_SECRET));
            }
        }
    }

    /// Closes the channel with this number because of a fault. A hard fault, or one on channel 0,
    /// closes the whole connection. Every fault goes through this function.
    pub(super) fn close_with_fault(&mut self, number: u16, fault: Fault) {
        let peer = self.client.session.endpoints().peer;
        if number == CONTROL_CHANNEL || fault.code.is_hard() {
            if self.client.session.phase().is_told_of_faults() {
                tracing::warn!(%peer, channel = number, %fault, "connection closed");
                self.client
                    .reply(CONTROL_CHANNEL, &fault.connection_close());
            } else if self.client.session.phase() == Phase::Starting {
                tracing::warn!(%peer, %fault, "a handshake was refused");
            }
            self.client.session.end(End::Fault);
            self.drop_channels();
        } else if let Some(channel) = self.channels.get_mut(&number) {
            tracing::debug!(%peer, channel = number, %fault, "channel closed");
            channel.release(&mut self.client);
            self.client.reply(number, &fault.channel_close());
            self.resumable.push(number);
        }
    }
}
