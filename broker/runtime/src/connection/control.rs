//! Channel 0: the methods of the class connection, and faults that close a channel or the connection.

use bytes::{Buf as _, BytesMut};
use warren_codec::amqp091::frame::{self, Frame, Kind};
use warren_codec::amqp091::method::peek_id;
use warren_codec::amqp091::{Fault, Method, ReplyCode, Table};
use warren_core::queue::client::ChannelId;

use super::counts::LimitUsage;
use super::{CLOSE_OK_MS, Certificate, Connection, Effect, FRAME_MAX_UNTUNED, Phase, REFUSED_MS, handshake};
use crate::channel::client::Capabilities;
use crate::directory::Deleted;
use crate::session::limits::TABLE_VALUES_MAX;
use crate::session::opening;

/// Class and method id of connection.open, for reporting a fault that is detected after the method was handled.
const OPEN: (u16, u16) = (10, 40);

impl Connection {
    pub(super) fn on_header(&mut self, current: bool, input: &mut BytesMut) {
        let legacy = input.starts_with(b"AMQP\x01\x01\x00\x09");
        input.advance(frame::PROTOCOL_HEADER.len());
        if current || legacy {
            self.phase = Phase::Start;
            self.client.frame_max = FRAME_MAX_UNTUNED.min(self.client.session.limits.frame_max);
            let is_certified = self.certificate().is_some();
            let named = self.client.session.catalog().cluster_name();
            let limits = &self.client.session.limits;
            let cluster_name = named.as_ref().unwrap_or(&limits.cluster_name);
            let start = handshake::start(cluster_name, limits, is_certified);
            self.client.reply(0, &start);
        } else {
            self.client.output.put_slice(&frame::PROTOCOL_HEADER);
            self.close_now();
        }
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
        let method = match Method::decode(&frame.payload) {
            Ok(method) => method,
            Err(error) => {
                let id = peek_id(&frame.payload).unwrap_or_default();
                return self.fault(0, Fault::from(error).of(id));
            }
        };
        let id = method.id();
        let result = match (self.phase, method) {
            (Phase::Closing { .. }, Method::ConnectionCloseOk {}) => {
                self.close_now();
                Ok(())
            }
            (Phase::Closing { .. }, Method::ConnectionClose { .. }) => {
                self.client.reply(0, &Method::ConnectionCloseOk {});
                Ok(())
            }
            (Phase::Closing { .. }, _) => Ok(()),
            (
                Phase::Start,
                Method::ConnectionStartOk {
                    client_properties,
                    mechanism,
                    response,
                    ..
                },
            ) => {
                self.start_ok(&client_properties, &mechanism, &response);
                Ok(())
            }
            (
                Phase::Tune,
                Method::ConnectionTuneOk {
                    channel_max,
                    frame_max,
                    heartbeat,
                },
            ) => self.tune_ok(channel_max, frame_max, heartbeat),
            (Phase::Open, Method::ConnectionOpen { virtual_host }) => self.open(&virtual_host),
            (Phase::Tune | Phase::Open | Phase::Running, Method::ConnectionClose { reply_text, .. }) => {
                let (user, vhost) = (&self.client.session.user, &self.client.session.vhost);
                tracing::info!(peer = %self.addresses.peer, %user, %vhost, %reply_text, "connection closed by its client");
                self.phase = Phase::Answering;
                self.end_session();
                Ok(())
            }
            (Phase::Running, Method::ConnectionUpdateSecret { new_secret, .. }) => self.update_secret(&new_secret),
            (phase, _) => {
                let text = format!("unexpected method in connection state {}", phase.name());
                Err(Fault::new(ReplyCode::ChannelError, text))
            }
        };
        if let Err(fault) = result {
            self.fault(0, fault.of(id));
        }
    }

    /// connection.update-secret. Passwords are only checked at login, so any secret is accepted. But access to the
    /// virtual host is checked again, and consumers that may no longer read from their queue are cancelled.
    fn update_secret(&mut self, secret: &[u8]) -> Result<(), Fault> {
        if let Some(poison) = &self.client.session.limits.panics_on {
            assert!(secret != poison.as_bytes(), "a test has asked for this panic");
        }
        let catalog = self.client.session.catalog();
        opening::check_vhost(&catalog, &self.client.session.user, &self.client.session.vhost)?;
        self.client.reply(0, &Method::ConnectionUpdateSecretOk {});
        let lost = self.client.session.unreadable_consumers();
        for id in lost {
            self.end_consumer(id);
        }
        Ok(())
    }

    /// The client's verified certificate.
    fn certificate(&self) -> Option<&Certificate> {
        self.tls.as_ref().and_then(|info| info.peer.as_ref())
    }

    pub(super) fn start_ok(&mut self, properties: &Table, mechanism: &str, response: &bytes::Bytes) {
        self.client.capabilities = Capabilities::of(properties);
        if properties.count_values() > TABLE_VALUES_MAX {
            let reason = format!("the client properties have more than {TABLE_VALUES_MAX} values");
            return self.refuse_login(handshake::Refused::Malformed(reason));
        }
        self.client_properties = properties.into();
        let login = handshake::Login {
            mechanism,
            response,
            certificate: self.certificate(),
        };
        let identity = match handshake::identify(&login, &self.client.session.limits) {
            Ok(identity) => identity,
            Err(refused) => return self.refuse_login(refused),
        };
        let Some(password) = &identity.password else {
            return self.log_in(&identity, true);
        };
        let attempt = identity.attempt(password, self.addresses.peer.ip(), &self.client.session.catalog());
        if self.client.session.limits.passwords.is_known(&attempt) {
            return self.log_in(&identity, true);
        }
        self.phase = Phase::CheckingPassword;
        self.identity = Some(identity);
        self.client
            .session
            .effects
            .push(Effect::CheckPassword(Box::new(attempt)));
    }

    /// The answer to [`Effect::CheckPassword`]. The caller then passes the rest of the input to
    /// [`Connection::on_input`].
    pub fn on_password_checked(&mut self, is_right: bool) {
        if let Some(identity) = self.identity.take()
            && self.phase == Phase::CheckingPassword
        {
            self.phase = Phase::Start;
            self.log_in(&identity, is_right);
        }
    }

    fn log_in(&mut self, identity: &handshake::Identity, is_proven: bool) {
        let catalog = self.client.session.catalog();
        let peer = self.addresses.peer.ip();
        match identity.admit(is_proven, peer, &catalog, &self.client.session.limits) {
            Ok((user, mechanism)) => {
                self.client.session.tally.logins.1 += 1;
                self.mechanism = mechanism;
                self.client.session.user = user;
                self.phase = Phase::Tune;
                let limits = &self.client.session.limits;
                self.client.frame_max = limits.frame_max;
                let (channel_max, frame_max, heartbeat) = (limits.channel_max, limits.frame_max, limits.heartbeat_s);
                self.client.reply(
                    0,
                    &Method::ConnectionTune {
                        channel_max,
                        frame_max,
                        heartbeat,
                    },
                );
            }
            Err(refused) => self.refuse_login(refused),
        }
    }

    fn refuse_login(&mut self, refused: handshake::Refused) {
        let (reason, mechanism) = match refused {
            handshake::Refused::Login { reason, mechanism } => (reason, mechanism),
            handshake::Refused::Malformed(reason) => {
                tracing::warn!(peer = %self.addresses.peer, %reason, "a handshake was refused");
                return self.refuse();
            }
        };
        self.client.session.tally.logins.0 += 1;
        tracing::warn!(peer = %self.addresses.peer, %reason, "a login was refused");
        if !self.client.capabilities.authentication_failure_close {
            return self.refuse();
        }
        let text = format!(
            "Login was refused using authentication mechanism {mechanism}. For details see the broker logfile."
        );
        let close = Fault::new(ReplyCode::AccessRefused, text).connection_close();
        self.client.reply(0, &close);
        self.phase = Phase::Closing {
            until_ms: self.client.session.now_ms + REFUSED_MS,
        };
        self.end_session();
    }

    pub(super) fn tune_ok(&mut self, channel_max: u16, frame_max: u32, heartbeat: u16) -> Result<(), Fault> {
        let tuned = handshake::tune(&self.client.session.limits, channel_max, frame_max)?;
        self.client.frame_max = tuned.frame_max;
        self.channel_max = tuned.channel_max;
        self.heartbeat_ms = u64::from(heartbeat) * 1_000;
        self.phase = Phase::Open;
        Ok(())
    }

    pub(super) fn open(&mut self, vhost: &str) -> Result<(), Fault> {
        if let Some(refusal) = self.refusal.take() {
            return Err(refusal);
        }
        let catalog = self.client.session.catalog();
        let user = self.client.session.user.clone();
        let vhost = opening::check_vhost(&catalog, &user, vhost)?;
        self.client.session.vhost = vhost.clone();
        let counted = self.counts.add(vhost.clone(), user.clone());
        let own = counted.count();
        opening::check_connection_limits(&catalog, &user, &vhost, own)?;
        self.counted = Some(counted);
        if opening::connections_max(&catalog, &user, &vhost) == (None, None) {
            self.opened();
        } else {
            self.phase = Phase::CheckingLimits;
            self.client.session.effects.push(Effect::CountConnections(None));
        }
        Ok(())
    }

    fn opened(&mut self) {
        self.phase = Phase::Running;
        self.client.reply(0, &Method::ConnectionOpenOk {});
        let (user, vhost) = (&self.client.session.user, &self.client.session.vhost);
        tracing::info!(peer = %self.addresses.peer, %user, %vhost, "connection opened");
    }

    /// Checks the connection and channel limits with the other nodes' counts, which [`Effect::CountConnections`] has
    /// asked for. The caller then passes the rest of the input to [`Connection::on_input`].
    pub fn on_other_counts(&mut self, channel: Option<ChannelId>, others: LimitUsage) {
        let Some(counted) = &self.counted else { return };
        let count = counted.count() + others;
        let catalog = self.client.session.catalog();
        let user = self.client.session.user.clone();
        let Some(id) = channel else {
            if self.phase == Phase::CheckingLimits {
                self.phase = Phase::Open;
                match opening::check_connection_limits(&catalog, &user, &self.client.session.vhost, count) {
                    Ok(()) => self.opened(),
                    Err(refusal) => self.fault(0, Fault::from(refusal).of(OPEN)),
                }
            }
            return;
        };
        let Some(channel) = self.channels.get_mut(&id.number).filter(|channel| channel.id() == id) else {
            return;
        };
        channel.has_channel_count();
        match opening::check_channel_limit(&catalog, &user, count) {
            Ok(()) => {
                self.client.reply(id.number, &Method::ChannelOpenOk {});
                self.resumable.push(id.number);
            }
            Err(refusal) => self.fault(0, refusal.into()),
        }
    }

    /// Closes the channel or the connection because of a fault. Every fault goes through this function.
    pub(super) fn fault(&mut self, number: u16, fault: Fault) {
        if number != 0 && !fault.code.is_hard() {
            if let Some(channel) = self.channels.get_mut(&number) {
                tracing::debug!(peer = %self.addresses.peer, channel = number, %fault, "channel closed");
                channel.release(&mut self.client);
                self.client.reply(number, &fault.channel_close());
                self.resumable.push(number);
            }
            return;
        }
        match self.phase {
            // Faults before the login are not answered.
            Phase::Header | Phase::Start | Phase::CheckingPassword => self.refuse(),
            Phase::Tune | Phase::Open | Phase::CheckingLimits | Phase::Running => {
                tracing::warn!(peer = %self.addresses.peer, channel = number, %fault, "connection closed");
                self.client.reply(0, &fault.connection_close());
                self.phase = Phase::Closing {
                    until_ms: self.client.session.now_ms + CLOSE_OK_MS,
                };
                self.end_session();
            }
            Phase::Closing { .. } | Phase::Refused { .. } | Phase::Answering | Phase::Closed { .. } | Phase::Lost => {}
        }
    }

    /// Closes the connection for a reason on the broker's side.
    pub fn on_close(&mut self, code: ReplyCode, text: &str) {
        match self.phase {
            Phase::Header | Phase::Start | Phase::CheckingPassword => self.close_now(),
            _ => self.fault(0, Fault::new(code, text)),
        }
    }

    /// Closes the connection if it belongs to this deleted user or virtual host.
    pub fn on_deleted(&mut self, deleted: &Deleted) {
        if let Some(text) = self.client.session.deleted_text(deleted) {
            self.on_close(ReplyCode::ConnectionForced, &text);
        }
    }

    pub(super) fn refuse(&mut self) {
        self.phase = Phase::Refused {
            until_ms: self.client.session.now_ms + REFUSED_MS,
        };
        self.end_session();
    }

    pub(super) fn close_now(&mut self) {
        self.phase = Phase::Closed {
            until_ms: self.client.session.now_ms + CLOSE_OK_MS,
            by_client: false,
        };
        self.end_session();
    }
}
