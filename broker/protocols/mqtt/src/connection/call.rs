//! Encodes requests to the store, the inbox and other queues, and decodes their answers.

use warren_machines::auth::{Principal, Rights};
use warren_proto::queue::reply::Kind as Reply;
use warren_session::session::publish::Message;
use warren_session::session::{Call, Expect};

use super::Connection;
use crate::codec::{Code, Fault};
use crate::names::user_digest;
use crate::wire::{Status, answer::Kind as Answer, request::Kind as Question};

impl Connection {
    /// Sends a request and its message to the queue with this group id. `mqtt.proto` says which
    /// [`Expect`] suits it. The connection has [checked](warren_session::session::Session::check)
    /// the permissions for it.
    pub(super) fn call(
        &mut self,
        group: u64,
        mut request: Question,
        message: Option<&Message<'_>>,
        expect: Expect,
    ) {
        if let Question::Room(size) = request {
            return self
                .session
                .call(self.channel, group, Call::Room(size), expect);
        }
        let encode = &mut |user: &Principal| {
            if let Question::Connect(connect) = &mut request {
                connect.user = user_digest(user);
                if let Some(lease) = &mut connect.will_lease {
                    lease.expires_ms = user.expires_ms;
                    lease.local_user = (user.rights == Rights::Local).then(|| (&user.name).into());
                }
            }
            request.to_bytes()
        };
        self.session
            .call(self.channel, group, Call::Own(encode, message), expect);
    }
}

pub(super) fn read_reply(reply: Reply) -> Result<Answer, Fault> {
    let answer = match reply {
        Reply::Answer(answer) => Answer::from_bytes(&answer),
        Reply::Room(room) => Some(
            if room.is_full {
                Status::Full
            } else {
                Status::Done
            }
            .into(),
        ),
        _ => None,
    };
    answer.ok_or_else(|| Fault::new(Code::UNAVAILABLE, "a queue's answer is malformed"))
}
