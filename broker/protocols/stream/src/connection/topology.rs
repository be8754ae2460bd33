//! Creates and deletes streams and super streams, and tells clients which nodes serve a stream. A
//! *super stream* is an exchange with streams bound to it, which are its *partitions*.

use std::sync::Arc;

use warren_machines::metadata::{Access, Catalog, Kind, Queue, SuperStream};
use warren_model::types::Table;
use warren_proto::queue::Delete;
use warren_session::session::topology::{QueueDeclaration, without_line_breaks};
use warren_session::session::{Reason, Refusal, Request, RequiredPermission};

use super::{AwaitedAnswer, Connection, NotPerformed, refusal_code};
use crate::arguments::stream_arguments;
use crate::codec::{RequestId, ResponseCode, key, map_value};
use crate::settings::{HostAndPort, PLAIN_LISTENER_NAME, TLS_LISTENER_NAME};

/// The broker reference that the response to Metadata gives as the leader of a stream without one.
const NO_LEADER_REFERENCE: u16 = u16::MAX;

/// What the response to Metadata says about one stream. Brokers are referred to by their positions
/// in the response's list of brokers.
struct StreamLocation<'a> {
    name: &'a str,
    code: ResponseCode,
    leader: u16,
    /// The brokers with the other replicas.
    replicas: Vec<u16>,
}

impl<'a> StreamLocation<'a> {
    /// Creates the entry for a stream whose location is not given, with the reason in `code`.
    fn refused(name: &'a str, code: ResponseCode) -> Self {
        Self {
            name,
            code,
            leader: NO_LEADER_REFERENCE,
            replicas: Vec::new(),
        }
    }

    /// The location of a stream that is served at `addresses`, of which the first is the leader's.
    /// Adds the addresses to `brokers` unless they are there already.
    fn from_addresses<'b>(
        name: &'a str,
        addresses: Vec<&'b HostAndPort>,
        brokers: &mut Vec<&'b HostAndPort>,
    ) -> Self {
        let mut references = Vec::new();
        for address in addresses {
            references.push(broker_reference(brokers, address));
        }

        let leader = if references.is_empty() {
            NO_LEADER_REFERENCE
        } else {
            references.remove(0)
        };
        references.sort_unstable();
        references.dedup();
        Self {
            name,
            code: ResponseCode::Ok,
            leader,
            replicas: references,
        }
    }
}

/// The position of `address` in `brokers`, to which it is added if it is new.
fn broker_reference<'a>(brokers: &mut Vec<&'a HostAndPort>, address: &'a HostAndPort) -> u16 {
    if let Some(position) = brokers.iter().position(|broker| *broker == address) {
        return position as u16;
    }
    brokers.push(address);
    (brokers.len() - 1) as u16
}

impl Connection {
    /// Handles Create. If the stream exists with the same settings, the response is
    /// [`ResponseCode::StreamExists`].
    pub(super) fn create_stream(
        &mut self,
        request_id: RequestId,
        name: &str,
        settings: &[(&str, &str)],
    ) -> Result<(), NotPerformed> {
        let name = without_line_breaks(name);
        let arguments = self.parse_stream_settings(settings)?;
        if name.is_empty() {
            return Err(ResponseCode::PreconditionFailed.into());
        }

        let exists = self
            .session
            .catalog()
            .queue(self.session.vhost(), &name)
            .is_some();
        let success = if exists {
            ResponseCode::StreamExists
        } else {
            ResponseCode::Ok
        };
        let new = QueueDeclaration {
            name: &name,
            durable: true,
            exclusive: false,
            auto_delete: false,
            arguments: &arguments,
        };
        let declare = Request::DeclareQueue {
            new,
            wants_counts: false,
        };
        self.request_metadata_change(request_id, declare, success);
        Ok(())
    }

    /// Converts the settings that a client gives for a new stream to queue arguments.
    fn parse_stream_settings(&self, settings: &[(&str, &str)]) -> Result<Table, ResponseCode> {
        match stream_arguments(|key| map_value(settings, key.trim_start_matches("x-"))) {
            Ok(arguments) => Ok(arguments),
            Err(error) => {
                self.log_refusal(&error.to_string());
                Err(ResponseCode::PreconditionFailed)
            }
        }
    }

    pub(super) fn delete_stream(
        &mut self,
        request_id: RequestId,
        name: &str,
    ) -> Result<(), NotPerformed> {
        self.find_stream(Access::Configure, name)?;
        self.request_metadata_change(
            request_id,
            Request::DeleteQueue(name, Delete::default()),
            ResponseCode::Ok,
        );
        Ok(())
    }

    /// Handles CreateSuperStream. Each of the `partitions` is a new stream, which is bound with the
    /// key at the same position in `keys`.
    pub(super) fn create_super_stream(
        &mut self,
        request_id: RequestId,
        name: &str,
        partitions: &[&str],
        keys: &[&str],
        settings: &[(&str, &str)],
    ) -> Result<(), NotPerformed> {
        let is_count_allowed = (1..=self.settings.partitions_max).contains(&partitions.len());
        if !is_count_allowed || partitions.len() != keys.len() {
            return Err(ResponseCode::PreconditionFailed.into());
        }

        let partitions = partitions
            .iter()
            .zip(keys)
            .map(|(name, key)| ((*name).to_owned(), (*key).to_owned()))
            .collect();
        let super_stream = SuperStream {
            name: name.to_owned(),
            partitions,
            arguments: self.parse_stream_settings(settings)?,
        };
        self.request_metadata_change(
            request_id,
            Request::DeclareSuperStream(super_stream),
            ResponseCode::Ok,
        );
        Ok(())
    }

    pub(super) fn delete_super_stream(&mut self, request_id: RequestId, name: &str) {
        self.request_metadata_change(
            request_id,
            Request::DeleteSuperStream(name),
            ResponseCode::Ok,
        );
    }

    /// Asks the session for a change of the metadata. Once the change is made, the client gets a
    /// response with the code `success`.
    fn request_metadata_change(
        &mut self,
        request_id: RequestId,
        request: Request<'_>,
        success: ResponseCode,
    ) {
        self.session.start_request(self.channel, request);
        self.awaited_answer = Some(AwaitedAnswer::MetadataChange(request_id, success));
    }

    /// Responds to a request for a change of the metadata when its outcome is known.
    pub(super) fn on_metadata_change_outcome(
        &mut self,
        request_id: RequestId,
        result: Result<ResponseCode, Refusal>,
    ) {
        let code = match result {
            Ok(code) => code,
            Err(refusal) => {
                self.log_refusal(&refusal.text);
                if request_id.key == key::CREATE_SUPER_STREAM && refusal.reason == Reason::Conflict
                {
                    ResponseCode::StreamExists
                } else {
                    refusal_code(&refusal)
                }
            }
        };
        self.respond_with_code(request_id, code);
    }

    /// Logs why a request is refused, because its response has room for nothing but a code.
    fn log_refusal(&self, reason: &str) {
        self.session
            .log_notice("a request about a stream is refused", reason);
    }

    /// Checks that the user has at least one of `accesses` to a resource. `need` builds the
    /// permission to check for one kind of access.
    fn check_any_access<'a>(
        &mut self,
        accesses: &[Access],
        need: impl Fn(Access) -> RequiredPermission<'a>,
    ) -> Result<(), NotPerformed> {
        self.session.add_work_steps(accesses.len());
        for access in accesses {
            match self
                .session
                .check_permission(need(*access))
                .map_err(NotPerformed::from)
            {
                Ok(()) => return Ok(()),
                Err(NotPerformed::Postponed) => return Err(NotPerformed::Postponed),
                Err(NotPerformed::Refused(_)) => {}
            }
        }
        Err(ResponseCode::AccessRefused.into())
    }

    /// Handles Partitions, which lists the streams of a super stream. With a `routing_key` it
    /// handles Route, which lists only the streams that are bound with that key.
    pub(super) fn list_partitions(
        &mut self,
        request_id: RequestId,
        super_stream: &str,
        routing_key: Option<&str>,
    ) -> Result<(), NotPerformed> {
        let accesses: &[Access] = if routing_key.is_some() {
            &[Access::Write]
        } else {
            &[Access::Read, Access::Write]
        };
        self.check_any_access(accesses, |access| {
            RequiredPermission::Exchange(access, super_stream)
        })?;

        let catalog = self.session.catalog();
        let mut partitions = catalog.super_stream_partitions(self.session.vhost(), super_stream)?;
        self.session.add_work_steps(partitions.len());
        if let Some(routing_key) = routing_key {
            partitions.retain(|(_, binding)| binding.routing_key == *routing_key);
        }

        // The checks go on after a failure, so that all questions to an authorization backend are
        // asked at once, and the request waits only once.
        let mut verdict = Ok(());
        for (queue, _) in &partitions {
            let permission = self.check_any_access(accesses, |access| {
                RequiredPermission::Queue(access, &queue.name)
            });
            verdict = verdict.and(permission);
        }
        verdict?;

        self.begin_response(request_id, ResponseCode::Ok)
            .put_list(partitions, |frame, (queue, _)| {
                frame.put_string(&queue.name)
            });
        Ok(())
    }

    /// Handles Metadata: tells the client the addresses of the leader and the other replicas of
    /// each named stream.
    pub(super) fn locate_streams(
        &mut self,
        request_id: RequestId,
        names: &[&str],
    ) -> Result<(), NotPerformed> {
        let mut permissions = Vec::new();
        for name in names {
            let accesses = [Access::Read, Access::Write];
            permissions.push(
                self.check_any_access(&accesses, |access| RequiredPermission::Queue(access, name)),
            );
        }
        if permissions.contains(&Err(NotPerformed::Postponed)) {
            return Err(NotPerformed::Postponed);
        }

        let catalog = self.session.catalog();
        let is_encrypted = self.session.greeting().is_encrypted;
        let listener = if is_encrypted {
            TLS_LISTENER_NAME
        } else {
            PLAIN_LISTENER_NAME
        };
        let settings = Arc::clone(&self.settings);
        let local_address = settings.advertised_address(is_encrypted);
        let client_ip = self.session.endpoints().peer.ip();
        let is_client_local = client_ip.to_canonical().is_loopback();

        let mut brokers = Vec::new();
        let mut locations = Vec::new();
        for (name, permission) in names.iter().zip(permissions) {
            if permission.is_err() {
                locations.push(StreamLocation::refused(name, ResponseCode::AccessRefused));
                continue;
            }
            let queue = catalog.queue(self.session.vhost(), name);
            let Some(stream) = queue.filter(|queue| queue.kind == Kind::Stream) else {
                locations.push(StreamLocation::refused(
                    name,
                    ResponseCode::StreamDoesNotExist,
                ));
                continue;
            };

            let mut addresses = replica_addresses(&catalog, stream, listener);
            // Name this node as the leader if no replica has an address, or the client is on this
            // machine. Any node can serve any stream, so a local client gains nothing by going
            // elsewhere. And the Java client, if it is given only `localhost`, waits until that
            // address is named as the leader.
            if addresses.is_empty() || is_client_local {
                addresses.retain(|address| *address != local_address);
                addresses.insert(0, local_address);
            }
            locations.push(StreamLocation::from_addresses(
                name,
                addresses,
                &mut brokers,
            ));
        }

        self.respond_with_locations(request_id, &brokers, locations);
        Ok(())
    }

    /// Sends the response to Metadata, which has a code for each stream and none of its own.
    fn respond_with_locations(
        &mut self,
        request_id: RequestId,
        brokers: &[&HostAndPort],
        locations: Vec<StreamLocation<'_>>,
    ) {
        let mut response = self.begin_frame(request_id.key | key::RESPONSE_BIT);
        response.put_u32(request_id.correlation_id);
        response.put_list(
            brokers.iter().zip(0..),
            |frame, ((host, port), reference)| {
                frame
                    .put_u16(reference)
                    .put_string(host)
                    .put_u32((*port).into())
            },
        );
        response.put_list(locations, |frame, location| {
            frame
                .put_string(location.name)
                .put_u16(location.code as u16)
                .put_u16(location.leader)
                .put_list(location.replicas, |frame, reference| {
                    frame.put_u16(reference)
                })
        });
    }
}

/// The addresses that the nodes with a stream's replicas advertise for this listener. Nodes that
/// are down or drained are left out. The preferred leader comes first. It may not be the current
/// leader, which does no harm because any node can serve the stream.
fn replica_addresses<'a>(
    catalog: &'a Catalog,
    stream: &Queue,
    listener: &str,
) -> Vec<&'a HostAndPort> {
    let mut replicas = stream.replicas().to_vec();
    replicas.sort_by_key(|node| *node != stream.preferred_leader());
    replicas
        .into_iter()
        .filter_map(|node| catalog.node(node))
        .filter(|node| node.live && !node.draining)
        .filter_map(|node| node.advertised.get(listener))
        .collect()
}
