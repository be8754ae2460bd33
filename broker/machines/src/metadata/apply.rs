//! Applies a log entry: each command is checked completely, then performed, then answered.

use std::sync::Arc;

use warren_model::exchange;
use warren_proto::machine::Meta;
use warren_proto::{GroupId, NodeId};

use super::change::{
    AddUser, Bootstrap, Change, DeclareExchange, DeclareQueue, DescribeVhost, SetPermissions,
};
use super::edit::{Edit, VHOST_IDS};
use super::limits::Limits;
use super::objects::{Node, NodeIncarnation, Placement, Resource, User, Vhost};
use super::permission::Permission;
use super::policy::Policy;
use super::{
    Catalog, EVENT_EXCHANGE, Effect, Kind, Outcome, Refusal, bridge_leases, checks, codec, moves,
    nodes,
};

/// An id is the entry's index followed by a counter of this many bits.
const ID_BITS: u32 = 16;

/// The most ids, and so commands, that one entry can hold. Further commands are refused.
pub const IDS_MAX: u64 = 1 << ID_BITS;

pub(super) fn apply(catalog: &mut Catalog, meta: &Meta, payload: &[u8], out: &mut Vec<Effect>) {
    let mut used = 0;
    for (request, change) in codec::commands(payload) {
        let id = (meta.index << ID_BITS) | used;
        used += match change {
            Ok(Change::Bootstrap(_) | Change::AddVhost(_) | Change::SetMigration { .. }) => {
                VHOST_IDS
            }
            Ok(Change::All(ref changes)) => changes.len().max(1) as u64,
            _ => 1,
        };
        let outcome = if catalog.requests.first_time(request) {
            // The entry's own version can be lower: a leader with a slow disk applies a switch
            // later than its followers do.
            let agreed = meta.version.max(catalog.version());
            let outcome = match change {
                Ok(change) if change.since() > agreed => Err(Refusal::NotYet {
                    since: change.since(),
                    agreed,
                }),
                Ok(_) if used > IDS_MAX => {
                    Err(Refusal::Malformed("too many commands in one entry"))
                }
                Ok(mut change) => {
                    nodes::omit_forgotten(catalog, &mut change);
                    perform(Edit { catalog, out, id }, change)
                }
                Err(refusal) => Err(refusal),
            };
            outcome.inspect_err(|refusal| catalog.requests.refuse(request, refusal))
        } else if let Some(first) = catalog.requests.first_outcome(request) {
            first
                .and(change)
                .and_then(|change| repeated(catalog, &change))
        } else {
            out.push(Effect::OutcomeUnknown(request));
            continue;
        };
        let outcome = outcome.unwrap_or_else(Outcome::Refused);
        out.push(Effect::Answer { request, outcome });
    }
}

impl Catalog {
    /// A dry run: returns the metadata as it would be after these changes, or the position of the
    /// first change that would be refused, with the reason.
    pub fn dry_run<'a>(
        &self,
        changes: impl Iterator<Item = &'a Change>,
    ) -> Result<Self, Box<(usize, Refusal)>> {
        let mut catalog = self.clone();
        let mut told = Vec::new();
        // Objects that the dry run creates can have any unused ids, because its catalog is never
        // published. They lie above all real ones, including those of stored queues that the
        // catalog does not know.
        let first = catalog
            .routing_version
            .max(catalog.last_group())
            .max(u64::MAX / 4)
            + 1;
        for (at, change) in changes.enumerate() {
            change
                .check_version(self.version())
                .map_err(|refusal| Box::new((at, refusal)))?;
            let edit = Edit {
                catalog: &mut catalog,
                out: &mut told,
                id: first + at as u64 * VHOST_IDS,
            };
            let performed = change
                .check_size()
                .and_then(|()| perform(edit, change.clone()));
            performed.map_err(|refusal| Box::new((at, refusal)))?;
            told.clear();
        }
        Ok(catalog)
    }
}

/// The reply to a duplicate of a request that was performed. The change is not performed again,
/// because that could undo later changes by others. A declared queue is looked up again, since it
/// may have been deleted or replaced.
fn repeated(catalog: &Catalog, change: &Change) -> Result<Outcome, Refusal> {
    if let Change::DeclareQueue(declare) = change {
        let queue = catalog.check_queue_declare(declare)?;
        return queue
            .map(Outcome::Queue)
            .ok_or_else(|| Refusal::NoQueue(Resource::queue(&declare.vhost, &declare.name)));
    }
    Ok(Outcome::Done)
}

/// Checks one change and applies it to the catalog. Nothing is modified until all checks have
/// passed.
fn perform(edit: Edit<'_>, change: Change) -> Result<Outcome, Refusal> {
    edit.catalog.check_not_migrating(&change)?;
    perform_allowed(edit, change)
}

/// Each of the changes has an id of its own.
fn perform_all(edit: Edit<'_>, changes: Vec<Change>) -> Result<(), Refusal> {
    let mut catalog = edit.catalog.clone();
    let mut out = Vec::new();
    for (mut change, id) in changes.into_iter().zip(edit.id..) {
        let declares = matches!(
            change,
            Change::DeclareExchange(_) | Change::DeclareQueue(_) | Change::Bind(_)
        );
        if !declares
            && !matches!(
                change,
                Change::DeleteExchange(_) | Change::DeleteQueue { .. }
            )
        {
            return Err(Refusal::Malformed(
                "a change that cannot be made with others",
            ));
        }
        nodes::omit_forgotten(&catalog, &mut change);
        perform(
            Edit {
                catalog: &mut catalog,
                out: &mut out,
                id,
            },
            change,
        )?;
    }
    *edit.catalog = catalog;
    edit.out.append(&mut out);
    Ok(())
}

fn perform_allowed(
    Edit { catalog, out, id }: Edit<'_>,
    change: Change,
) -> Result<Outcome, Refusal> {
    let setting = change.is_setting().then(|| Box::new(change.clone()));
    // What is deleted follows its parts, and what is made precedes them.
    let is_last = matches!(
        change,
        Change::DeleteVhost { .. } | Change::DeleteUser { .. }
    );
    let first = out.len();
    let outcome = make(Edit { catalog, out, id }, change)?;
    if let Some(setting) = setting {
        out.insert(
            if is_last { out.len() } else { first },
            Effect::SettingChanged(setting),
        );
    }
    Ok(outcome)
}

fn make(mut edit: Edit<'_>, change: Change) -> Result<Outcome, Refusal> {
    match change {
        Change::SetMigration {
            vhost,
            mut migration,
        } => {
            edit.catalog.check_revision(&vhost, migration.revision)?;
            if edit.catalog.vhost(&vhost).is_none() {
                add_vhost(
                    &mut edit,
                    DescribeVhost {
                        name: vhost.clone(),
                        ..DescribeVhost::default()
                    },
                );
            }
            migration.revision = edit.id;
            let space = edit
                .catalog
                .vhosts
                .get_mut(&*vhost)
                .expect("it was just added");
            Arc::make_mut(&mut space.vhost).migration = Some(migration);
        }
        Change::Migrate {
            vhost,
            revision,
            mut change,
        } => {
            edit.catalog.check_revision(&vhost, revision)?;
            nodes::omit_forgotten(edit.catalog, &mut change);
            return perform_allowed(edit, *change);
        }
        Change::Bootstrap(bootstrap) => self::bootstrap(edit, bootstrap),
        Change::AddVhost(describe) => {
            if edit.catalog.vhost(&describe.name).is_some() {
                return Err(Refusal::VhostExists(describe.name));
            }
            add_vhost(&mut edit, describe);
        }
        Change::SetVhost(describe) => match edit.catalog.vhosts.get_mut(&*describe.name) {
            Some(space) => {
                let Vhost {
                    limits, migration, ..
                } = Vhost::clone(&space.vhost);
                space.vhost = Arc::new(Vhost {
                    limits,
                    migration,
                    ..vhost(describe)
                });
            }
            None => return Err(Refusal::NoVhost(describe.name)),
        },
        Change::DeleteVhost { name } => {
            if edit.catalog.space(&name)?.vhost.is_protected {
                return Err(Refusal::VhostProtected);
            }
            edit.remove_vhost(&name);
        }
        Change::AddUser(add) => {
            if edit.catalog.user(&add.name).is_some() {
                return Err(Refusal::UserExists(add.name));
            }
            edit.put_user(user(add, edit.id));
        }
        Change::ChangePassword { name, password } => {
            let user = known_user(edit.catalog, &name)?;
            if password != user.password {
                edit.put_user(User {
                    password,
                    password_epoch: edit.id,
                    ..user
                });
            }
        }
        Change::RevokeToken { user, token } => {
            let mut user = known_user(edit.catalog, &user)?;
            user.revoked_tokens.insert(token);
            edit.put_user(user);
        }
        Change::RevokeExternalToken { bucket, token } => {
            Arc::make_mut(edit.catalog.revoked_tokens.entry(bucket).or_default()).insert(token);
        }
        Change::SetTags { name, tags } => {
            let user = known_user(edit.catalog, &name)?;
            edit.put_user(User { tags, ..user });
        }
        Change::DeleteUser { name } => {
            known_user(edit.catalog, &name)?;
            edit.remove_user(&name);
        }
        Change::SetPermissions(SetPermissions {
            user,
            vhost,
            configure,
            write,
            read,
        }) => {
            known_user(edit.catalog, &user)?;
            edit.catalog.space(&vhost)?;
            edit.put_permission(user, vhost, Permission::new(&configure, &write, &read));
        }
        Change::ClearPermissions { user, vhost } => {
            known_user(edit.catalog, &user)?;
            edit.catalog.space(&vhost)?;
            edit.catalog.permissions.remove(&(user, vhost));
        }
        Change::DeclareExchange(declare) => {
            if edit.catalog.check_exchange_declare(&declare)?.is_none() {
                let Ok(kind) = declare.kind.parse::<exchange::Kind>() else {
                    return Err(Refusal::UnknownExchangeType(declare.kind));
                };
                let is_placed = matches!(&declare.delays, Some(Placement::Replicated { replicas, .. }) if !replicas.is_empty());
                if kind.keeps_messages() && !is_placed {
                    return Err(Refusal::Malformed(
                        "an exchange that keeps messages without replicas",
                    ));
                }
                edit.add_exchange(kind, declare);
            }
        }
        Change::DeleteExchange(delete) => {
            if let Some(exchange) = edit.catalog.check_exchange_delete(&delete)? {
                edit.remove_exchange(&exchange);
            }
        }
        Change::DeclareQueue(declare) => return declare_queue(edit, declare),
        Change::AdoptQueue { group, declare } => adopt_queue(edit, group, declare)?,
        Change::DeclareStore {
            vhost,
            name,
            placement,
        } => {
            if !matches!(&placement, Placement::Replicated { replicas, .. } if !replicas.is_empty())
            {
                return Err(Refusal::Malformed("a store without replicas"));
            }
            if !edit.catalog.space(&vhost)?.stores.contains_key(&name) {
                edit.add_store(vhost, name, placement, edit.id);
            }
        }
        Change::DeleteQueue { group } => edit.end_queue(group),
        Change::DiscardQueue { group } => edit.remove_queue(group),
        Change::PlaceQueue {
            group,
            replicas,
            leader,
            wish,
            expected,
        } => {
            let catalog = &*edit.catalog;
            let is_current = |expected: Box<Placement>| {
                catalog
                    .queue_by_group(group)
                    .is_some_and(|queue| queue.placement == *expected)
                    && !replicas.iter().any(|node| catalog.is_gone(*node))
            };
            let is_planned = expected.is_some();
            if expected.is_none_or(is_current) {
                if is_planned {
                    moves::note_lost_shares(edit.catalog, group, &replicas);
                }
                moves::place_queue(edit, group, replicas, leader, wish)?;
            }
        }
        Change::ShareAssigned { node } => {
            edit.catalog
                .nodes
                .get_mut(&node)
                .into_iter()
                .for_each(|known| Arc::make_mut(known).awaits_share = false);
        }
        Change::QueueMoved {
            group,
            placement_epoch,
        } => moves::queue_moved(edit, group, placement_epoch),
        Change::NoOp => {}
        Change::Advertise { process, addresses } => {
            let known = edit
                .catalog
                .nodes
                .get_mut(&process.node)
                .filter(|known| known.process == process);
            known
                .into_iter()
                .for_each(|known| Arc::make_mut(known).advertised.clone_from(&addresses));
        }
        Change::All(changes) => perform_all(edit, changes)?,
        Change::DeclareEventExchange { vhost } => {
            if !edit
                .catalog
                .space(&vhost)?
                .exchanges
                .contains_key(EVENT_EXCHANGE)
            {
                let name = EVENT_EXCHANGE.into();
                let declare = DeclareExchange {
                    vhost,
                    name,
                    durable: true,
                    internal: true,
                    ..Default::default()
                };
                edit.add_exchange(exchange::Kind::Topic, declare);
            }
        }
        Change::TrackConnections { added, removed } => {
            edit.catalog.connections.extend(
                added
                    .into_iter()
                    .map(|(session, added)| (session, Arc::new(added))),
            );
            removed
                .iter()
                .for_each(|session| drop(edit.catalog.connections.remove(session)));
        }
        Change::SkipEntry { group, entry } => {
            if let Some(queue) = edit
                .catalog
                .queue_by_group(group)
                .cloned()
                .filter(|queue| !queue.is_delay() && !queue.is_history())
                && let Err(at) = queue.skipped_entries.binary_search(&entry)
            {
                let mut entries = queue.skipped_entries.clone();
                entries.insert(at, entry);
                edit.skip_entries(&queue, entries);
            }
        }
        Change::DrainNode { node, draining } => moves::drain_node(edit, node, draining)?,
        Change::Bind(bind) => {
            if edit.catalog.check_bind(&bind)?.is_none() {
                edit.add_binding(bind, edit.id);
            }
        }
        Change::Unbind(bind) => {
            if let Some(binding) = edit.catalog.check_unbind(&bind)? {
                edit.remove_binding(&binding);
            }
        }
        Change::ChangeFilters(change) => edit.change_filters(change),
        Change::NodeUp {
            process,
            name,
            address,
            zone,
            data_dir_id,
            version,
            sessions_from,
        } => {
            let agreed = edit.catalog.version();
            if version < agreed {
                return Err(Refusal::TooOld {
                    node: name,
                    supported: version,
                    agreed,
                });
            }
            node_up(
                edit,
                Announcement {
                    process,
                    name,
                    address,
                    zone,
                    data_dir_id,
                    version,
                    sessions_from,
                },
            );
        }
        Change::RaiseVersion { version } if version <= edit.catalog.version() => {}
        Change::RaiseVersion { version } => {
            let nodes = edit.catalog.nodes_behind(version);
            if !nodes.is_empty() {
                return Err(Refusal::NodesBehind {
                    version,
                    nodes: nodes.join(", "),
                });
            }
            edit.catalog.version = version;
            edit.reconfigure_queues();
        }
        Change::NodeDown { process } => node_down(edit, process),
        Change::JoinNode {
            node,
            name,
            address,
            data_dir_id,
        } => nodes::join(edit, node, name, address, data_dir_id)?,
        Change::NodeForgotten { node } => {
            nodes::check_forget(edit.catalog, node)?;
            nodes::forget(&mut edit, node, 0);
        }
        Change::ForceRecovery {
            survivors,
            until,
            cluster_id,
        } => nodes::force_recovery(edit, &survivors, until, cluster_id)?,
        Change::ForceQueueRecovery {
            group,
            survivors,
            known_epoch,
        } => nodes::force_queue_recovery(&mut edit, group, &survivors, known_epoch)?,
        Change::SessionEnded { session } => edit.remove_exclusive(session),
        Change::SetPolicy(set) => {
            let vhost = set.vhost.clone();
            let operator = set.operator;
            let name = set.name.clone();
            let policy = Policy::new(set);
            edit.catalog.space(&vhost)?.check_policy(&policy)?;
            edit.put_policy(&vhost, operator, &name, Some(policy));
        }
        Change::ClearPolicy {
            vhost,
            name,
            operator,
        } => {
            let space = edit.catalog.space(&vhost)?;
            if !space.policies.contains_key(&(operator, name.clone())) {
                return Err(Refusal::NoParameter);
            }
            edit.put_policy(&vhost, operator, &name, None);
        }
        Change::SetVhostLimits { vhost, limits } => match edit.catalog.vhosts.get_mut(&*vhost) {
            Some(space) => Arc::make_mut(&mut space.vhost).limits = limits,
            None => return Err(Refusal::NoVhost(vhost)),
        },
        Change::SetUserLimits { user, limits } => {
            let user = known_user(edit.catalog, &user)?;
            edit.put_user(User { limits, ..user });
        }
        Change::SetTopicPermission(set) => {
            known_user(edit.catalog, &set.user)?;
            edit.catalog.space(&set.vhost)?;
            edit.put_topic_permission(set);
        }
        Change::ClearTopicPermission {
            user,
            vhost,
            exchange,
        } => {
            known_user(edit.catalog, &user)?;
            edit.catalog.space(&vhost)?;
            edit.remove_topic_permission(user, vhost, exchange);
        }
        Change::BridgeLease {
            bridge,
            epoch,
            step,
        } => bridge_leases::apply(&mut edit, bridge, epoch, step),
        Change::SetParameter(mut parameter) => {
            edit.catalog.check_parameter(&parameter)?;
            if !(parameter.vhost.is_empty() && parameter.component.is_empty()) {
                edit.catalog.space(&parameter.vhost)?;
            }
            if let Some(known) = edit.catalog.parameters.get(&parameter.key()) {
                parameter.checkpoint = known.checkpoint_for(&parameter.value);
                parameter.substitute.clone_from(&known.substitute);
            }
            edit.catalog
                .parameters
                .insert(parameter.key(), parameter.into());
        }
        Change::ClearParameter {
            vhost,
            component,
            name,
        } => {
            let known = edit.catalog.parameters.remove(&(vhost, component, name));
            known.ok_or(Refusal::NoParameter)?;
        }
    }
    Ok(Outcome::Done)
}

fn add_vhost(edit: &mut Edit<'_>, mut describe: DescribeVhost) {
    let name = describe.name.clone();
    let defaults = std::mem::take(&mut describe.defaults);
    edit.add_vhost(Vhost {
        limits: defaults.limits,
        ..vhost(describe)
    });
    for set in defaults.policies {
        let operator = set.operator;
        let policy = set.name.clone();
        edit.report(Change::SetPolicy(set.clone()));
        edit.put_policy(&name, operator, &policy, Some(Policy::new(set)));
    }
    for (add, [configure, write, read]) in defaults.users {
        let user_name = add.name.clone();
        if edit.catalog.user(&user_name).is_none() {
            edit.report(Change::AddUser(add.clone()));
            edit.put_user(user(add, edit.id));
        }
        edit.put_permission(
            user_name.clone(),
            name.clone(),
            Permission::new(&configure, &write, &read),
        );
        let user = user_name;
        let vhost = name.clone();
        edit.report(Change::SetPermissions(SetPermissions {
            user,
            vhost,
            configure,
            write,
            read,
        }));
    }
}

fn vhost(describe: DescribeVhost) -> Vhost {
    let DescribeVhost {
        name,
        description,
        tags,
        default_queue_type,
        is_protected,
        ..
    } = describe;
    Vhost {
        name,
        description,
        tags,
        default_queue_type,
        is_protected,
        ..Vhost::default()
    }
}

fn user(add: AddUser, password_epoch: u64) -> User {
    let AddUser {
        name,
        password,
        tags,
    } = add;
    User {
        name,
        password,
        tags,
        limits: Limits::default(),
        password_epoch,
        revoked_tokens: Default::default(),
    }
}

fn known_user(catalog: &Catalog, name: &warren_model::name::UserName) -> Result<User, Refusal> {
    catalog
        .user(name)
        .map(|user| User::clone(user))
        .ok_or_else(|| Refusal::NoUser(name.clone()))
}

fn bootstrap(mut edit: Edit<'_>, bootstrap: Bootstrap) {
    if edit.catalog.is_bootstrapped() {
        return;
    }
    edit.catalog.version = bootstrap.version;
    edit.catalog.cluster_id = bootstrap.cluster_id;
    edit.catalog.token_key = bootstrap.token_key;
    if edit.catalog.vhost(&bootstrap.vhost).is_none() {
        let name = bootstrap.vhost.clone();
        let defaults = bootstrap.defaults;
        add_vhost(
            &mut edit,
            DescribeVhost {
                name,
                defaults,
                ..DescribeVhost::default()
            },
        );
    }
    let name = bootstrap.user.name.clone();
    edit.put_user(user(bootstrap.user, edit.id));
    let [configure, write, read] = bootstrap
        .permissions
        .unwrap_or_else(|| [".*"; 3].map(str::to_owned));
    edit.put_permission(
        name,
        bootstrap.vhost,
        Permission::new(&configure, &write, &read),
    );
}

fn declare_queue(mut edit: Edit<'_>, declare: DeclareQueue) -> Result<Outcome, Refusal> {
    if let Some(existing) = edit.catalog.check_queue_declare(&declare)? {
        return Ok(Outcome::Queue(existing));
    }
    // The proposer has validated the arguments by its own build's rules. The machine only reads
    // them.
    checks::check_queue_flags(Kind::of(&declare.arguments), &declare)?;
    match &declare.placement {
        Placement::Transient { home } if declare.is_transient() => {
            check_alive(edit.catalog, *home)?
        }
        Placement::Replicated { replicas, .. }
            if !declare.is_transient() && !replicas.is_empty() => {}
        _ => return Err(Refusal::Malformed("placement does not suit the queue")),
    }
    if let Some(owner) = declare.exclusive_owner {
        check_alive(
            edit.catalog,
            NodeIncarnation {
                node: owner.node,
                incarnation: owner.incarnation,
            },
        )?;
    }
    let space = edit.catalog.space(&declare.vhost)?;
    // Without its inbox, a node could serve none of its subscribers. It has only one in each
    // virtual host.
    let is_inbox = matches!(declare.placement, Placement::Transient { home } if declare.exclusive_owner == Some(home.inbox_owner()));
    if let Some(max) = space.vhost.limits.queues_max().filter(|_| !is_inbox)
        && space.queue_count() as u64 >= max
    {
        return Err(Refusal::QueueLimit {
            queue: declare.name,
            vhost: declare.vhost,
            max,
        });
    }
    edit.add_queue(declare, None)
        .map(Outcome::Queue)
        .ok_or(Refusal::Malformed("queue without vhost"))
}

fn adopt_queue(
    mut edit: Edit<'_>,
    group: GroupId,
    mut declare: DeclareQueue,
) -> Result<(), Refusal> {
    // The replicas may know placements and settings from lost entries. The adoption has to count as
    // a later decision.
    let adoption = edit.id;
    let stored_epoch = match &mut declare.placement {
        Placement::Replicated {
            replicas,
            placement_epoch,
            ..
        } if !replicas.is_empty() => std::mem::replace(placement_epoch, adoption),
        Placement::Replicated { .. } | Placement::Transient { .. } => {
            return Err(Refusal::Malformed("placement does not suit the queue"));
        }
    };

    if let Some(named) = edit.catalog.queue(&declare.vhost, &declare.name) {
        if named.group != group {
            return Err(Refusal::NotAdopted("another queue has that name"));
        }
        if stored_epoch <= named.placement_epoch() {
            return Err(Refusal::NotAdopted(
                "neither its declaration nor its last move is lost",
            ));
        }
        edit.place_queue(group, declare.placement);
        return Ok(());
    }

    let was_given_out = (IDS_MAX..adoption).contains(&group);
    if !was_given_out || edit.catalog.queue_by_group(group).is_some() {
        return Err(Refusal::NotAdopted(
            "the id is not that of a queue without a declaration",
        ));
    }
    edit.catalog.space(&declare.vhost)?;
    edit.id = group;
    edit.add_queue(declare, Some(adoption));
    // The routing version must not fall back to the group's id.
    edit.catalog.routing_version = adoption;
    Ok(())
}

/// Refuses a queue declaration that is tied to a node incarnation that has already ended: nothing
/// would ever delete the queue.
fn check_alive(catalog: &Catalog, node_incarnation: NodeIncarnation) -> Result<(), Refusal> {
    match catalog.nodes.get(&node_incarnation.node) {
        Some(node) if node.process.incarnation > node_incarnation.incarnation => {
            Err(Refusal::NodeDown)
        }
        Some(node) if node.process.incarnation == node_incarnation.incarnation && !node.live => {
            Err(Refusal::NodeDown)
        }
        _ => Ok(()),
    }
}

/// What a node reports about itself when it comes up: the fields of [`Change::NodeUp`].
struct Announcement {
    process: NodeIncarnation,
    name: String,
    address: String,
    zone: String,
    data_dir_id: u64,
    version: u16,
    sessions_from: u64,
}

/// # When non-durable exchanges are deleted
///
/// Such exchanges must not survive a full cluster restart. The log does not record the moment when
/// all nodes were down, but each live incarnation proves that the cluster has been up continuously
/// from some log position on (`since`). If its node was marked down while others were alive, the
/// incarnation has joined a running cluster and inherits their `since`. If the node's previous
/// incarnation still counts as alive, `since` is the new one's start, because it may be the first
/// node to return after a full stop. An exchange is deleted when no live incarnation proves that
/// the cluster has been up ever since the declaration.
fn node_up(mut edit: Edit<'_>, announcement: Announcement) {
    let Announcement {
        process,
        name,
        address,
        zone,
        data_dir_id,
        version,
        sessions_from,
    } = announcement;
    // A forgotten node has to join again. Until then its announcements are ignored.
    if edit.catalog.is_forgotten(process.node, data_dir_id) || edit.catalog.is_gone(process.node) {
        return;
    }
    let known = edit.catalog.nodes.get(&process.node).cloned();
    let since = match &known {
        // Ignore a late announcement from an earlier incarnation of the node.
        Some(known) if known.process.incarnation > process.incarnation => return,
        Some(known) if known.process == process && known.live => known.since,
        Some(known) if known.live => {
            edit.out.push(Effect::NodeDown(known.process));
            edit.id
        }
        // Inherit the latest `since` (start of continuous cluster uptime) among the live nodes: an
        // earlier one may belong to an incarnation that has ended unnoticed.
        _ => {
            let others = edit.catalog.nodes.values().filter(|node| node.live);
            others.map(|node| node.since).max().unwrap_or(edit.id)
        }
    };
    let draining = known
        .as_ref()
        .is_some_and(|known| known.process == process && known.draining);
    let first_group = match &known {
        Some(known) if known.data_dir_id == data_dir_id => known.first_group,
        Some(_) => edit.id,
        // A founder starts no replica before the metadata know it.
        None => 0,
    };
    let joined = known.as_ref().map_or(0, |known| known.joined);
    let awaits_share = known.as_ref().is_some_and(|known| known.awaits_share);
    // An earlier `NodeUp` of this incarnation may arrive again. It must not decrease
    // `sessions_from`.
    let earlier = known.as_ref().filter(|known| known.process == process);
    let sessions_from = earlier
        .map_or(0, |known| known.sessions_from)
        .max(sessions_from);
    let advertised = earlier
        .map(|known| known.advertised.clone())
        .unwrap_or_default();
    let is_known = known
        .as_ref()
        .is_some_and(|known| known.name == name && known.address == address);
    if !is_known {
        edit.out.push(Effect::NodesChanged);
    }
    // A node that is already live also counts as having come back up if it announces a new
    // `sessions_from`.
    let is_as_known = |known: Arc<Node>| {
        known.process == process && known.live && known.sessions_from == sessions_from
    };
    let returned = !known.is_some_and(is_as_known);
    edit.catalog.nodes.insert(
        process.node,
        Arc::new(Node {
            process,
            live: true,
            since,
            name,
            address,
            zone,
            awaits_share,
            draining,
            data_dir_id,
            first_group,
            joined,
            version,
            sessions_from,
            advertised,
        }),
    );
    if process.incarnation > 0 {
        edit.remove_transient(process.node, process.incarnation - 1);
    }
    edit.remove_orphaned_exchanges();
    if returned {
        edit.out.push(Effect::NodeUp(process));
    }
}

pub(super) fn node_down(mut edit: Edit<'_>, node_incarnation: NodeIncarnation) {
    edit.remove_transient(node_incarnation.node, node_incarnation.incarnation);
    if let Some(known) = edit.catalog.nodes.get(&node_incarnation.node).cloned()
        && known.process.incarnation <= node_incarnation.incarnation
    {
        mark_down(&mut edit, node_incarnation.node, &known, node_incarnation);
    }
    edit.remove_orphaned_exchanges();
}

fn mark_down(edit: &mut Edit<'_>, id: NodeId, known: &Node, node_incarnation: NodeIncarnation) {
    if known.live {
        edit.out.push(Effect::NodeDown(known.process));
    }
    // Each incarnation numbers its sessions from the start.
    let sessions_from = if known.process == node_incarnation {
        known.sessions_from
    } else {
        0
    };
    let down = Node {
        process: node_incarnation,
        live: false,
        sessions_from,
        ..known.clone()
    };
    edit.catalog.nodes.insert(id, Arc::new(down));
}
