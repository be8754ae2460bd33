//! Calls that change something: users, vhosts, permissions through the metadata, queues through their leaders.

use std::net::Ipv4Addr;

use warren_admin_api::{DeletedRow, Request, status};
use warren_core::auth::PasswordHash;
use warren_core::metadata::{
    AddUser, Change, DescribeVhost, Kind, Outcome, Permission, Queue, Refusal, SetPermissions,
};
use warren_proto::queue::{self, reply::Kind as Reply};
use warren_proto::record::Command;
use warren_runtime::passwords::Passwords;

use super::local::Replica;
use super::one_shot::ask_queue;
use super::settings::check_queue_type;
use super::{Failure, Inner, Rows, json};

impl Inner {
    pub(super) async fn change(&self, request: Request) -> Rows {
        match request {
            Request::AuthenticateUser { user, password } => {
                let peer = Ipv4Addr::LOCALHOST.into();
                let catalog = self.view.catalog();
                let attempt = catalog.login_attempt(peer, &user, password.reveal().as_bytes());
                if self.passwords.check(attempt).await {
                    Ok(Vec::new())
                } else {
                    Err(Failure::new(status::DATA, format!("Error: failed to authenticate user \"{user}\"")))
                }
            }
            Request::AddUser { user, password, hashed } => {
                let add = AddUser {
                    name: user.into(),
                    password: Some(self.password_hash(password.reveal(), hashed).await?),
                    tags: Vec::new(),
                };
                self.submit(Change::AddUser(add)).await
            }
            Request::ChangePassword { user, password, hashed } => {
                let password = Some(self.password_hash(password.reveal(), hashed).await?);
                let name = user.into();
                self.submit(Change::ChangePassword { name, password }).await
            }
            Request::PurgeQueue { vhost, queue } => self.purge(&vhost, &queue).await,
            Request::DeleteQueue { vhost, queue, if_unused, if_empty } => {
                self.delete(&vhost, &queue, queue::Delete { if_unused, if_empty }).await
            }
            Request::DeleteVhost { vhost } if !self.view.vhost_exists(&vhost) => {
                Err(Failure::new(status::DATA, format!("virtual host '{vhost}' does not exist")))
            }
            Request::AddVhost { ref vhost, .. } if self.view.vhost_exists(vhost) => Ok(Vec::new()),
            Request::AddVhost { vhost, description, tags, default_queue_type } => {
                check_queue_type(&default_queue_type)?;
                let room = self.view.catalog().check_vhosts_max(&vhost, self.info.vhosts_max);
                room.map_err(|refusal| Failure::new(status::USAGE, refusal.to_string()))?;
                let (defaults, name) = (self.info.rules.defaults(&vhost), vhost.into());
                let describe =
                    DescribeVhost { name, description, tags, default_queue_type, is_protected: false, defaults };
                self.submit(Change::AddVhost(describe)).await
            }
            Request::DeleteUser { ref user } if self.view.user(user).is_none() => Ok(Vec::new()),
            // A missing user or vhost has no permissions to clear: as in RabbitMQ, this succeeds.
            Request::ClearPermissions { ref vhost, ref user }
            | Request::ClearTopicPermissions { ref vhost, ref user, .. }
                if self.view.user(user).is_none() || !self.view.vhost_exists(vhost) =>
            {
                Ok(Vec::new())
            }
            Request::SetPermissionsGlobally { user, configure, write, read } => {
                let vhosts: Vec<String> = self.view.catalog().vhosts().map(|vhost| vhost.name.to_string()).collect();
                for vhost in vhosts {
                    let request = Request::SetPermissions {
                        vhost: vhost.clone(),
                        user: user.clone(),
                        configure: configure.clone(),
                        write: write.clone(),
                        read: read.clone(),
                    };
                    let done = Box::pin(self.change(request)).await;
                    // Ignore the error if the virtual host was deleted in the meantime.
                    if done.is_err() && self.view.vhost_exists(&vhost) {
                        return done;
                    }
                }
                Ok(Vec::new())
            }
            Request::SetPermissions { ref configure, ref write, ref read, .. }
                if let Err(refusal) = Permission::new(configure, write, read).check() =>
            {
                Err(Failure::new(status::UNAVAILABLE, refusal.to_string()))
            }
            other => self.carry_out(other).await,
        }
    }

    /// The hash to store: hashes the password, or parses it if it is `hashed` already.
    async fn password_hash(&self, password: &str, hashed: bool) -> Result<PasswordHash, Failure> {
        if !hashed {
            return self.hash_password(password).await;
        }
        PasswordHash::of_any_algorithm(password).ok_or_else(|| {
            Failure::new(status::DATA, "the password is no salted hash of sha256, sha512, md5 or argon2id in base64")
        })
    }

    /// The hash of a new password, unless it breaks the rules for passwords.
    pub(super) async fn hash_password(&self, password: &str) -> Result<PasswordHash, Failure> {
        self.info.rules.passwords.check(password).map_err(|text| Failure::new(status::DATA, text))?;
        Ok(Passwords::hash(self.info.password_hashing, password.as_bytes().to_vec()).await)
    }

    /// Converts the request to a metadata change and submits it.
    async fn carry_out(&self, request: Request) -> Rows {
        match self.setting(request.clone())?.or_else(|| change(request)) {
            Some(change) => self.submit(change).await,
            None => Err(Failure::new(status::USAGE, "the node does not know this call")),
        }
    }

    pub(super) async fn submit(&self, change: Change) -> Rows {
        match self.metadata.submit(change).await {
            Ok(Outcome::Done | Outcome::Queue(_)) => Ok(Vec::new()),
            Ok(Outcome::Refused(refusal)) => Err(match refusal {
                Refusal::NoUser(user) => Failure::new(status::NO_USER, format!("User \"{user}\" does not exist")),
                Refusal::UserExists(user) => Failure::new(status::SOFTWARE, format!("User \"{user}\" already exists")),
                Refusal::NoVhost(vhost) => {
                    Failure::new(status::UNAVAILABLE, format!("Virtual host {vhost} does not exist"))
                }
                Refusal::NoParameter => Failure::new(status::UNAVAILABLE, refusal.to_string()),
                other => Failure::new(status::DATA, other.to_string()),
            }),
            Err(_) => Err(Failure::unavailable()),
        }
    }

    async fn purge(&self, vhost: &str, name: &str) -> Rows {
        let queue = self.queue(vhost, name, status::DATA)?;
        if queue.kind == Kind::Stream {
            let text = format!("queue.purge not supported by stream queues {}", queue.resource());
            return Err(Failure::new(status::UNAVAILABLE, text));
        }
        match ask_queue(self.directory.clone(), queue.group, &Command::Purge).await {
            Some(Reply::Purged(_)) => Ok(Vec::new()),
            _ => Err(Failure::unavailable()),
        }
    }

    /// Whether no replica can report the queue's contents: all wait to be restored, or a majority has crashed.
    async fn has_no_usable_replica(&self, queue: &Queue) -> bool {
        let replicas = self.replicas_of(vec![queue.group]).await.remove(&queue.group);
        let replicas = replicas.unwrap_or_default();
        let waits = |node: &u64| replicas.iter().any(|replica| replica.node == *node && waits_for_leader(replica));
        let crashed = replicas.iter().filter(|replica| replica.crash.is_some()).count();
        queue.replicas().iter().all(waits) || 2 * crashed > queue.replicas().len()
    }

    async fn delete(&self, vhost: &str, name: &str, delete: queue::Delete) -> Rows {
        let queue = self.queue(vhost, name, status::USAGE)?;
        let catalog = self.view.catalog();
        let is_left = |node: &u64| !catalog.is_gone(*node);
        let has_nobody = || queue.is_lost() || !queue.replicas().iter().any(is_left);
        if !queue.is_transient() && (has_nobody() || self.has_no_usable_replica(&queue).await) {
            // No replica is left to count the messages, so delete the queue from the metadata and report 0.
            self.submit(Change::DeleteQueue { group: queue.group }).await?;
            return Ok(vec![json(&DeletedRow { messages: 0 })]);
        }
        match ask_queue(self.directory.clone(), queue.group, &Command::Delete(delete)).await {
            Some(Reply::Deleted(deleted)) => {
                self.submit(Change::DeleteQueue { group: queue.group }).await?;
                Ok(vec![json(&DeletedRow { messages: deleted.count })])
            }
            Some(Reply::DeleteRefused(refused)) => {
                let why = if refused.in_use { "in use" } else { "not empty" };
                Err(Failure::new(status::UNAVAILABLE, format!("queue '{name}' in vhost '{vhost}' {why}")))
            }
            _ => Err(Failure::unavailable()),
        }
    }
}

/// Whether a replica cannot be elected until a leader has restored it: it may have lost its log, or it is new and was
/// never added to its group.
fn waits_for_leader(replica: &Replica) -> bool {
    replica.may_have_lost_log || (replica.last_index == Some(0) && !replica.voters.contains(&replica.node))
}

fn change(request: Request) -> Option<Change> {
    Some(match request {
        Request::DeleteUser { user } => Change::DeleteUser { name: user.into() },
        Request::SetUserTags { user, tags } => Change::SetTags { name: user.into(), tags },
        Request::SetPermissions { vhost, user, configure, write, read } => {
            Change::SetPermissions(SetPermissions { user: user.into(), vhost: vhost.into(), configure, write, read })
        }
        Request::ClearPermissions { vhost, user } => {
            Change::ClearPermissions { user: user.into(), vhost: vhost.into() }
        }
        Request::DeleteVhost { vhost } => Change::DeleteVhost { name: vhost.into() },
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_that_was_never_added_to_its_group_waits_for_a_leader() {
        let replica = |node, last_index| Replica { node, last_index, voters: vec![1], ..Replica::default() };
        assert!(waits_for_leader(&Replica { may_have_lost_log: true, ..replica(1, Some(0)) }));
        assert!(waits_for_leader(&replica(2, Some(0))));
        assert!(!waits_for_leader(&replica(1, Some(0))), "a voter of a new group");
        assert!(!waits_for_leader(&replica(2, Some(7))), "it has entries");
        assert!(!waits_for_leader(&replica(2, None)), "its log is unknown");
    }
}
