//! Encodes a connection's requests to the MQTT store, the node's inbox and other queues, and
//! decodes their answers.

use warren_cluster::GroupId;
use warren_machines::auth::{PermissionSource, Principal};
use warren_proto::queue::reply::Kind as Reply;
use warren_session::session::publish::Message;
use warren_session::session::{ExpectedResult, MachineCall};

use super::Connection;
use crate::codec::{MqttError, ReasonCode};
use crate::names::user_digest;
use crate::wire::{Status, answer::Kind as Answer, request::Kind as QueueRequest};

impl Connection {
    /// Sends a request and its message to the queue with this group id. `mqtt.proto` says whether
    /// the request gets an answer or a confirm, which decides the [`ExpectedResult`]. The caller
    /// must have [checked](warren_session::session::Session::check_permission) the permissions for
    /// the request.
    pub(super) fn send_queue_request(
        &mut self,
        group: GroupId,
        mut request: QueueRequest,
        message: Option<&Message<'_>>,
        expect: ExpectedResult,
    ) {
        if let QueueRequest::Room(size) = request {
            self.session
                .call_machine(self.channel, group, MachineCall::CheckRoom(size), expect);
            return;
        }

        // Only the session knows the user, whom a Connect has to name.
        let encode = &mut |user: &Principal| {
            if let QueueRequest::Connect(connect) = &mut request {
                connect.user = user_digest(user);
                if let Some(lease) = &mut connect.will_lease {
                    lease.expires_ms = user.expires_ms;
                    lease.local_user =
                        (user.rights == PermissionSource::Local).then(|| (&user.name).into());
                }
            }
            request.to_bytes()
        };
        self.session.call_machine(
            self.channel,
            group,
            MachineCall::ProtocolRequest(encode, message),
            expect,
        );
    }
}

/// Decodes a queue's reply. The reply to a request for room becomes `Full` or `Done`.
pub(super) fn decode_reply(reply: Reply) -> Result<Answer, MqttError> {
    let answer = match reply {
        Reply::Answer(answer) => Answer::from_bytes(&answer),
        Reply::Room(room) if room.is_full => Some(Status::Full.into()),
        Reply::Room(_) => Some(Status::Done.into()),
        _ => None,
    };
    answer.ok_or_else(|| MqttError::new(ReasonCode::UNAVAILABLE, "a queue's answer is malformed"))
}
