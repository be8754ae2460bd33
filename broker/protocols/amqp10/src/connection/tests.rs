//! A connection whose user's backend has to be asked. It has no queues, so its messages are
//! released.

use std::sync::Arc;

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use warren_machines::auth::{DenialReason, ExternalAuthorization, PermissionSource, Principal};
use warren_machines::metadata::{AddUser, Bootstrap, Change, MetadataMachine, RequestId, View};
use warren_model::amqp10::sections::{PROPERTIES, VALUE};
use warren_proto::NodeId;
use warren_proto::machine::{Machine as _, Meta};
use warren_session::session::{Completion, DriveSession, Effect, Endpoints, SharedRegistries};

use super::*;
use crate::codec::performative::{AnyTarget, Attach, SaslInit, Symbol, Target, Transfer};

struct Peer {
    core: Connection,
    input: BytesMut,
}

impl Peer {
    /// Has a link for sending with the handle 0.
    fn new(address: Option<&str>) -> Self {
        let user = AddUser {
            name: "u".into(),
            password: None,
            tags: Vec::new(),
        };
        let cluster_id = "c".into();
        let token_key = "key".into();
        let defaults = Default::default();
        let bootstrap = Bootstrap {
            version: 1,
            cluster_id,
            token_key,
            defaults,
            vhost: "/".into(),
            permissions: None,
            user,
        };
        let change = Change::Bootstrap(bootstrap).encode(RequestId {
            node: NodeId(1),
            incarnation: 1,
            id: 1,
        });
        let mut metadata = MetadataMachine::new();
        let view = View::new();
        metadata.apply(
            &Meta {
                index: 1,
                term: 1,
                timestamp_ms: 1,
                version: 1,
            },
            &change,
            &mut Vec::new(),
        );
        view.publish(metadata.catalog().clone());
        let local = ([127, 0, 0, 1], 0).into();
        let rng = StdRng::seed_from_u64(0);
        let endpoints = Endpoints {
            peer: local,
            local,
            connected_at_ms: 0,
        };
        let session = Session::new(
            Arc::default(),
            &SharedRegistries::default(),
            Default::default(),
            endpoints,
            view,
            rng,
            1,
        );
        let mut input = BytesMut::from(&frame::SASL_HEADER[..]);
        frame::put_performative(
            &mut input,
            0,
            &SaslInit {
                mechanism: Symbol("PLAIN"),
                initial_response: Some(b"\0u\0p"),
            },
        );
        input.extend_from_slice(frame::AMQP_HEADER);
        frame::put_performative(&mut input, 0, &Open::default());
        frame::put_performative(&mut input, 0, &Begin::default());
        let target = Some(AnyTarget::Target(Target {
            address,
            ..Target::default()
        }));
        frame::put_performative(
            &mut input,
            0,
            &Attach {
                name: "link",
                target,
                ..Attach::default()
            },
        );
        let mut peer = Self {
            core: Connection::new(session),
            input,
        };
        DriveSession::begin_turn(&mut peer.core, 1);
        assert_eq!(peer.run(), ["attach"]);
        peer
    }

    fn publish(&mut self, id: u32, to: &str) {
        let message = Writer::write_to_new_buffer(|out| {
            out.put_descriptor(PROPERTIES).list(|list| {
                for field in [Value::Null, Value::Null, to.into()] {
                    list.put(field);
                }
            });
            out.put_descriptor(VALUE).put("body");
        });
        let transfer = Transfer {
            delivery_id: Some(id),
            delivery_tag: Some(b"t"),
            ..Transfer::default()
        };
        frame::put_transfer(&mut self.input, 0, &transfer, &[], message.freeze());
    }

    fn run(&mut self) -> Vec<String> {
        self.run_refusing("secret")
    }

    /// Handles the input, with a backend that refuses one name. Returns what the client hears of
    /// its link.
    fn run_refusing(&mut self, name: &str) -> Vec<String> {
        loop {
            self.core.process_input(&mut self.input, 0);
            let effects = self.core.session_mut().take_effects();
            if effects.is_empty() {
                break;
            }
            for effect in effects {
                self.core
                    .with_session(|session| session.on_effect_completed(answer(effect, name)));
            }
        }
        let mut slices = [std::io::IoSlice::new(&[]); 16];
        let mut output = BytesMut::new();
        let mut heard = Vec::new();
        self.core.session().output().fill_io_slices(&mut slices);
        for slice in &slices {
            output.extend_from_slice(slice);
        }
        self.core.session_mut().on_written(output.len());
        while !output.is_empty() {
            output.advance(if output.starts_with(b"AMQP") { 8 } else { 0 });
            let frame = frame::decode(&mut output, u32::MAX)
                .expect("valid")
                .expect("whole");
            match Performative::decode(&mut &frame.body[..]).expect("valid") {
                Performative::Attach(_) => heard.push("attach".to_owned()),
                Performative::Disposition(disposition) => {
                    heard.push(format!("settled {}", disposition.first));
                }
                Performative::End(end) => {
                    heard.extend(end.error.map(|error| error.condition.0.to_owned()));
                }
                _ => {}
            }
        }
        heard
    }
}

fn answer(effect: Effect, refused: &str) -> Completion {
    let Effect::CheckPermission(asking) = effect else {
        let backend = BackendKind::Http;
        let subject = String::new();
        let rights = PermissionSource::Remote(ExternalAuthorization {
            backend,
            subject,
            password: None,
            allows_resources: false,
            allows_topics: false,
        });
        return Completion::LogIn(Ok(Arc::new(Principal {
            authn: backend,
            rights,
            ..Principal::internal_user("u".into())
        })));
    };
    let is_refused = format!("{:?}", asking.permission).contains(refused);
    Completion::CheckPermission(
        asking,
        if is_refused {
            Err(DenialReason::Refused("no".into()))
        } else {
            Ok(())
        },
        1_000,
    )
}

#[test]
fn transfers_keep_their_order_while_they_wait_and_a_close_waits_too() {
    let mut peer = Peer::new(None);
    for (id, key) in (0..).zip(["a", "b", "a", "secret", "a"]) {
        peer.publish(id, &format!("/exchanges/amq.topic/{key}"));
    }
    frame::put_performative(&mut peer.input, 0, &Close::default());
    peer.core.process_input(&mut peer.input, 0);
    assert!(peer.core.memory_usage().buffered_frame_bytes > 0 && !peer.core.has_unfinished_work());
    assert_eq!(
        peer.run(),
        ["settled 0", "settled 1", "settled 2", UNAUTHORIZED_ACCESS]
    );
    assert_eq!(
        (
            peer.core.session().phase(),
            peer.core.memory_usage().buffered_frame_bytes
        ),
        (Phase::ClosingByClient, 0)
    );
}

#[test]
fn a_renewal_asks_for_the_links_again() {
    let mut peer = Peer::new(Some("/exchanges/amq.topic/news"));
    peer.core
        .with_session(|session| session.renew_token(b"", false));
    assert_eq!(peer.run(), [""; 0]);
    peer.core
        .with_session(|session| session.renew_token(b"", false));
    assert_eq!(peer.run_refusing("news"), [UNAUTHORIZED_ACCESS]);
}
