//! Creates and deletes streams and super streams, and tells clients where they are.

use std::sync::Arc;

use warren_machines::metadata::{Access, Catalog, Kind, Queue, SuperStream};
use warren_model::types::Table;
use warren_proto::queue::Delete;
use warren_session::session::topology::{NewQueue, without_line_breaks};
use warren_session::session::{Need, Reason, Refusal, Request};

use super::{Awaits, Connection, Stop, code_of};
use crate::arguments::arguments;
use crate::codec::{Asked, Code, get, key};
use crate::settings::LISTENERS;

/// The leader of a stream that has none.
const NO_BROKER: u16 = u16::MAX;

type Address = (String, u16);

impl Connection {
    pub(super) fn create(
        &mut self,
        asked: Asked,
        name: &str,
        settings: &[(&str, &str)],
    ) -> Result<(), Stop> {
        let name = without_line_breaks(name);
        let arguments = self.arguments(settings)?;
        if name.is_empty() {
            return Err(Code::PreconditionFailed.into());
        }
        let exists = self
            .session
            .catalog()
            .queue(self.session.vhost(), &name)
            .is_some();
        let new = NewQueue {
            name: &name,
            durable: true,
            exclusive: false,
            auto_delete: false,
            arguments: &arguments,
        };
        self.change(
            asked,
            Request::DeclareQueue {
                new,
                is_counted: false,
            },
            if exists { Code::StreamExists } else { Code::Ok },
        );
        Ok(())
    }

    fn arguments(&self, settings: &[(&str, &str)]) -> Result<Table, Code> {
        arguments(|key| get(settings, key.trim_start_matches("x-"))).map_err(|reason| {
            tracing::info!(peer = %self.session.endpoints().peer, ?reason, "a request about a stream is refused");
            Code::PreconditionFailed
        })
    }

    pub(super) fn delete(&mut self, asked: Asked, name: &str) -> Result<(), Stop> {
        self.stream(Access::Configure, name)?;
        self.change(
            asked,
            Request::DeleteQueue(name, Delete::default()),
            Code::Ok,
        );
        Ok(())
    }

    pub(super) fn create_super_stream(
        &mut self,
        asked: Asked,
        name: &str,
        (partitions, keys): (&[&str], &[&str]),
        settings: &[(&str, &str)],
    ) -> Result<(), Stop> {
        if partitions.len() != keys.len()
            || !(1..=self.settings.partitions_max).contains(&partitions.len())
        {
            return Err(Code::PreconditionFailed.into());
        }
        let partitions = partitions
            .iter()
            .zip(keys)
            .map(|(name, key)| ((*name).to_owned(), (*key).to_owned()))
            .collect();
        let new = SuperStream {
            name: name.to_owned(),
            partitions,
            arguments: self.arguments(settings)?,
        };
        self.change(asked, Request::DeclareSuperStream(new), Code::Ok);
        Ok(())
    }

    pub(super) fn delete_super_stream(&mut self, asked: Asked, name: &str) {
        self.change(asked, Request::DeleteSuperStream(name), Code::Ok);
    }

    fn change(&mut self, asked: Asked, request: Request<'_>, success: Code) {
        self.session.request(self.channel, request);
        self.awaits = Some(Awaits::Change(asked, success));
    }

    /// A response has only a code, so the log gets the reason of a refusal.
    pub(super) fn on_changed(&mut self, asked: Asked, result: Result<Code, Refusal>) {
        let code = result.unwrap_or_else(|refusal| {
            tracing::info!(peer = %self.session.endpoints().peer, reason = ?refusal.text, "a request about a stream is refused");
            let exists = asked.key == key::CREATE_SUPER_STREAM && refusal.reason == Reason::Conflict;
            if exists { Code::StreamExists } else { code_of(&refusal) }
        });
        self.respond_with(asked, code);
    }

    /// Refuses unless the user has one of these kinds of access.
    fn check_any<'a>(
        &mut self,
        accesses: &[Access],
        need: impl Fn(Access) -> Need<'a>,
    ) -> Result<(), Stop> {
        self.session.add_work(accesses.len());
        let mut results = accesses
            .iter()
            .map(|access| self.session.check(need(*access)).map_err(Stop::from));
        results
            .find(|result| !matches!(result, Err(Stop::Refused(_))))
            .unwrap_or(Err(Stop::Refused(Code::AccessRefused)))
    }

    /// Partitions, and Route if there is a key.
    pub(super) fn partitions(
        &mut self,
        asked: Asked,
        name: &str,
        key: Option<&str>,
    ) -> Result<(), Stop> {
        let accesses: &[Access] = if key.is_some() {
            &[Access::Write]
        } else {
            &[Access::Read, Access::Write]
        };
        self.check_any(accesses, |access| Need::Exchange(access, name))?;
        let catalog = self.session.catalog();
        let mut partitions = catalog.partitions(self.session.vhost(), name)?;
        self.session.add_work(partitions.len());
        partitions.retain(|(_, binding)| key.is_none_or(|key| binding.routing_key == *key));
        // A backend is asked for all of them in one wait.
        let checks = partitions
            .iter()
            .map(|(queue, _)| self.check_any(accesses, |access| Need::Queue(access, &queue.name)));
        checks.fold(Ok(()), Result::and)?;
        self.respond(asked, Code::Ok)
            .list(partitions, |frame, (queue, _)| frame.str(&queue.name));
        Ok(())
    }

    pub(super) fn metadata(&mut self, asked: Asked, names: &[&str]) -> Result<(), Stop> {
        let checks = names.iter().map(|name| {
            self.check_any(&[Access::Read, Access::Write], |access| {
                Need::Queue(access, name)
            })
        });
        let checks = Vec::from_iter(checks);
        if checks.contains(&Err(Stop::Later)) {
            return Err(Stop::Later);
        }
        let catalog = self.session.catalog();
        let is_encrypted = usize::from(self.session.greeting().is_encrypted);
        let settings = Arc::clone(&self.settings);
        let mut brokers = Vec::new();
        let own = &settings.advertised[is_encrypted];
        let is_local = self
            .session
            .endpoints()
            .peer
            .ip()
            .to_canonical()
            .is_loopback();
        let streams = Vec::from_iter(names.iter().zip(checks).map(|(name, check)| {
            let stream = catalog
                .queue(self.session.vhost(), name)
                .filter(|queue| queue.kind == Kind::Stream);
            let (Some(stream), Ok(())) = (stream, check) else {
                return (
                    name,
                    if check.is_ok() {
                        Code::NoStream
                    } else {
                        Code::AccessRefused
                    },
                    NO_BROKER,
                    Vec::new(),
                );
            };
            let mut addresses = addresses(&catalog, stream, LISTENERS[is_encrypted]);
            // This node serves the stream as well as any other. A client on its machine gains
            // nothing by going elsewhere, and the Java client, if it is given only `localhost`,
            // waits until that is named as the leader.
            if addresses.is_empty() || is_local {
                addresses.retain(|address| *address != own);
                addresses.insert(0, own);
            }
            let mut references = addresses.into_iter().map(|address| {
                let known = brokers.iter().position(|known| *known == address);
                brokers.extend(known.is_none().then_some(address));
                known.unwrap_or(brokers.len() - 1) as u16
            });
            let leader = references.next().unwrap_or(NO_BROKER);
            let mut replicas = Vec::from_iter(references);
            replicas.sort_unstable();
            replicas.dedup();
            (name, Code::Ok, leader, replicas)
        }));
        self.send(asked.key | key::RESPONSE)
            .u32(asked.correlation)
            .list(brokers.into_iter().zip(0..), |frame, ((host, port), at)| {
                frame.u16(at).str(host).u32((*port).into())
            })
            .list(streams, |frame, (name, code, leader, replicas)| {
                frame
                    .str(name)
                    .u16(code as u16)
                    .u16(leader)
                    .list(replicas, |frame, at| frame.u16(at))
            });
        Ok(())
    }
}

/// What a stream's replicas advertise for this listener, without those that are down or drained.
/// The first is the one that leads whenever it can. A client loses nothing if it does not.
fn addresses<'a>(catalog: &'a Catalog, stream: &Queue, listener: &str) -> Vec<&'a Address> {
    let mut replicas = stream.replicas().to_vec();
    replicas.sort_by_key(|node| *node != stream.preferred_leader());
    let serving = replicas
        .into_iter()
        .filter_map(|node| catalog.node(node))
        .filter(|node| node.live && !node.draining);
    serving
        .filter_map(|node| node.advertised.get(listener))
        .collect()
}
