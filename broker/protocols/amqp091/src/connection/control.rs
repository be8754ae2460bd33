//! Channel 0: the methods of the class connection, and faults that close a channel or the
//! connection.

use warren_codec::amqp091::frame::{self, Frame, Kind};
use warren_codec::amqp091::method::peek_id;
use warren_codec::amqp091::{Fault, Method, ReplyCode};
use warren_machines::auth::Identity;
use warren_session::session::life::LINGER_MS;
use warren_session::session::{End, HandshakeError, Phase, Refusal};

use super::{Connection, handshake};
use crate::OLD_HEADER;
use crate::channel::client::Capabilities;

/// Class and method ids of connection.open and connection.update-secret.
const OPEN: (u16, u16) = (10, 40);
const UPDATE_SECRET: (u16, u16) = (10, 70);
/// Maximum frame size before tuning. connection.start-ok with a token and many client properties
/// must fit.
const FRAME_MAX_UNTUNED: u32 = 64 << 10;

impl Connection {
    pub(super) fn on_header(&mut self, header: [u8; 8]) {
        self.has_header = true;
        let session = &mut self.client.session;
        if ![frame::PROTOCOL_HEADER, OLD_HEADER].contains(&header) {
            session.output_mut().put_slice(&frame::PROTOCOL_HEADER);
            return session.end(End::AfterOutput);
        }
        self.client.frame_max = FRAME_MAX_UNTUNED.min(session.limits().frame_max);
        let start = handshake::start(session);
        self.client.reply(0, &start);
    }

    /// Handles a frame on channel 0.
    pub(super) fn on_control_frame(&mut self, frame: &Frame) {
        if frame.kind != Kind::Method {
            let fault = Fault::new(
                ReplyCode::UnexpectedFrame,
                "expected method frame, got non method frame instead",
            );
            return self.fault(0, fault);
        }
        let method = match Method::decode_limited(&frame.payload) {
            Ok(method) => method,
            Err(error) => {
                let id = peek_id(&frame.payload).unwrap_or_default();
                return self.fault(0, Fault::from(error).of(id));
            }
        };
        let id = method.id();
        if let Err(fault) = self.on_control_method(method) {
            self.fault(0, fault.of(id));
        }
    }

    fn on_control_method(&mut self, method: Method) -> Result<(), Fault> {
        let session = &mut self.client.session;
        match (session.phase(), method) {
            (Phase::Closing, Method::ConnectionCloseOk {}) => session.end(End::AfterOutput),
            (Phase::Closing, Method::ConnectionClose { .. }) => {
                self.client.reply(0, &Method::ConnectionCloseOk {})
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
                self.client.capabilities = Capabilities::of(&client_properties);
                let introduced = session
                    .introduce(&client_properties)
                    .map_err(HandshakeError::ClientProperties);
                session.log_in(introduced.and_then(|()| {
                    Identity::from_sasl(&mechanism, &response).map_err(HandshakeError::unreadable)
                }));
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
                session.open(&virtual_host)
            }
            (
                Phase::Tuning | Phase::Opening | Phase::Running,
                Method::ConnectionClose { reply_text, .. },
            ) => {
                let until_ms = session.now_ms() + LINGER_MS;
                self.pending_close.get_or_insert((reply_text, until_ms));
                self.continue_close();
            }
            (Phase::Running, Method::ConnectionUpdateSecret { new_secret, .. }) => {
                if let Some(poison) = &session.limits().panics_on {
                    assert!(
                        new_secret != poison.as_bytes(),
                        "a test has asked for this panic"
                    );
                }
                session.renew(&new_secret, false);
            }
            (phase, _) => {
                let text = format!("unexpected method in connection state {}", phase.name());
                return Err(Fault::new(ReplyCode::ChannelError, text));
            }
        }
        Ok(())
    }

    pub(super) fn on_logged_in(&mut self, channel_max: u16, frame_max: u32) {
        self.client.frame_max = frame_max;
        let tune = Method::ConnectionTune {
            channel_max,
            frame_max,
            heartbeat: self.client.session.limits().heartbeat_s,
        };
        self.client.reply(0, &tune);
    }

    pub(super) fn on_login_refused(&mut self, refusal: Refusal) {
        if self.client.capabilities.authentication_failure_close {
            self.client
                .reply(0, &Fault::from(refusal).connection_close());
            self.client.session.end(End::AwaitAnswer);
        }
    }

    pub(super) fn on_opened(&mut self, result: Result<(), Refusal>) {
        match result {
            Ok(()) => self.client.reply(0, &Method::ConnectionOpenOk {}),
            Err(refusal) => self.fault(0, Fault::from(refusal).of(OPEN)),
        }
    }

    /// Closes once the channels have handled what the client had sent before, such as publishes
    /// after a no-wait method.
    pub(super) fn continue_close(&mut self) {
        let session = &mut self.client.session;
        let is_due = |(_, until_ms): &mut (_, u64)| {
            (self.held_bytes == 0 && session.may_work()) || session.now_ms() >= *until_ms
        };
        if let Some((text, _)) = self.pending_close.take_if(is_due) {
            session.end(End::ByClient(&text));
        }
    }

    pub(super) fn on_renewed(&mut self, result: Result<(), Refusal>) {
        match result {
            Ok(()) => self.client.reply(0, &Method::ConnectionUpdateSecretOk {}),
            Err(refusal) => self.fault(0, Fault::from(refusal).of(UPDATE_SECRET)),
        }
    }

    /// Closes the channel or the connection because of a fault. Every fault goes through this
    /// function.
    pub(super) fn fault(&mut self, number: u16, fault: Fault) {
        let peer = self.client.session.endpoints().peer;
        if number == 0 || fault.code.is_hard() {
            if self.client.session.phase().is_told_of_faults() {
                tracing::warn!(%peer, channel = number, %fault, "connection closed");
                self.client.reply(0, &fault.connection_close());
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
