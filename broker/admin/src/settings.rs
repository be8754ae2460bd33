//! Policies, limits, topic permissions, parameters and vhosts' descriptions: set, cleared and listed.

use serde_json::Value;
use warren_admin_api::{ParameterRow, PolicyRow, Request, TopicPermissionRow, UserLimitsRow, VhostLimitsRow, status};
use warren_bridge::definition::{SHOVEL, faults};
use warren_core::metadata::{
    Access, ApplyTo, Change, DescribeVhost, Limits, Parameter, SetPolicy, SetTopicPermission, TopicPermission,
    USER_LIMITS, VHOST_LIMITS, VhostDefaults,
};
use warren_core::name::VhostName;

use super::{Failure, Inner, Rows, json};

/// Component and name of the runtime parameter that holds a vhost's limits in RabbitMQ.
const LIMITS_OF_VHOST: (&str, &str) = ("vhost-limits", "limits");

impl Inner {
    /// The metadata change for the request; `None` if this module does not handle the request.
    pub(super) fn setting(&self, request: Request) -> Result<Option<Change>, Failure> {
        Ok(Some(match request {
            Request::SetPolicy { vhost, name, operator, pattern, apply_to, priority, definition } => {
                let definition = match document(&definition)? {
                    Value::Object(definition) => definition,
                    other => return Err(invalid(format!("definition must be a dictionary: {other}"))),
                };
                let apply_to =
                    ApplyTo::from_name(&apply_to).ok_or_else(|| invalid(ApplyTo::unrecognised(&apply_to)))?;
                let set = SetPolicy {
                    vhost: self.known_vhost(&vhost)?,
                    name,
                    operator,
                    pattern,
                    apply_to,
                    priority,
                    definition,
                };
                set.check().map_err(|refusal| Failure::new(status::UNAVAILABLE, refusal.to_string()))?;
                self.check_room_for(&set)?;
                Change::SetPolicy(set)
            }
            Request::ClearPolicy { vhost, name, operator } => {
                Change::ClearPolicy { vhost: self.known_vhost(&vhost)?, name, operator }
            }
            Request::SetVhostLimits { vhost, limits } => {
                Change::SetVhostLimits { vhost: self.known_vhost(&vhost)?, limits: limits_of(&limits, VHOST_LIMITS)? }
            }
            Request::SetUserLimits { user, limits } => {
                let mut all = self.known_limits(&user)?;
                all.0.extend(limits_of(&limits, USER_LIMITS)?.0);
                Change::SetUserLimits { user: user.into(), limits: all }
            }
            Request::ClearUserLimits { user, limit } => {
                let mut limits = self.known_limits(&user)?;
                limits.0.retain(|name, _| limit != "all" && *name != limit);
                Change::SetUserLimits { user: user.into(), limits }
            }
            Request::SetTopicPermissions { vhost, user, exchange, write, read } => {
                TopicPermission::new(&user, &vhost, &write, &read)
                    .check()
                    .map_err(|refusal| Failure::new(status::DATA, refusal.to_string()))?;
                Change::SetTopicPermission(SetTopicPermission {
                    user: user.into(),
                    vhost: self.known_vhost(&vhost)?,
                    exchange: exchange.into(),
                    write,
                    read,
                })
            }
            Request::ClearTopicPermissions { vhost, user, exchange } => Change::ClearTopicPermission {
                user: user.into(),
                vhost: self.known_vhost(&vhost)?,
                exchange: exchange.map(Into::into),
            },
            Request::UpdateVhost { vhost, description, tags, default_queue_type, protected } => {
                let known = self.view.vhost(&vhost).ok_or_else(|| no_vhost(&vhost))?;
                let default_queue_type = default_queue_type.unwrap_or_else(|| known.default_queue_type.clone());
                check_queue_type(&default_queue_type)?;
                Change::SetVhost(DescribeVhost {
                    defaults: VhostDefaults::default(),
                    name: known.name.clone(),
                    description: description.unwrap_or_else(|| known.description.clone()),
                    tags: tags.unwrap_or_else(|| known.tags.clone()),
                    default_queue_type,
                    is_protected: protected.unwrap_or(known.is_protected),
                })
            }
            // In RabbitMQ a vhost's limits are a runtime parameter, and can be set as one.
            Request::SetParameter { vhost, component, name, value, .. }
                if component == LIMITS_OF_VHOST.0 && name == LIMITS_OF_VHOST.1 =>
            {
                Change::SetVhostLimits { vhost: self.known_vhost(&vhost)?, limits: limits_of(&value, VHOST_LIMITS)? }
            }
            Request::ClearParameter { vhost, component, name }
                if component == LIMITS_OF_VHOST.0 && name == LIMITS_OF_VHOST.1 && self.has_limits(&vhost) =>
            {
                Change::SetVhostLimits { vhost: vhost.into(), limits: Limits::default() }
            }
            Request::SetParameter { vhost, component, name, value, setter } => {
                let mut parameter = Parameter {
                    vhost: vhost.into(),
                    component,
                    name,
                    value: document(&value)?.to_string(),
                    ..Parameter::default()
                };
                if !parameter.component.is_empty() {
                    self.check_bridge(&mut parameter, setter.as_deref())?;
                }
                Change::SetParameter(parameter)
            }
            Request::ClearParameter { vhost, component, name } => {
                if component == SHOVEL {
                    self.check_not_internal(&vhost, &name)?;
                }
                Change::ClearParameter { vhost: vhost.into(), component, name }
            }
            _ => return Ok(None),
        }))
    }

    /// Validates a shovel, an upstream or a set of upstreams, and limits it to the permissions of a `setter` who is no
    /// administrator. Refuses other components, because nothing would read their parameters.
    fn check_bridge(&self, parameter: &mut Parameter, setter: Option<&str>) -> Result<(), Failure> {
        self.known_vhost(&parameter.vhost)?;
        let user = |name| self.view.user(name).ok_or_else(|| invalid(format!("user {name} not found")));
        let setter = setter.map(user).transpose()?;
        let setter = setter.filter(|user| !user.has_tag("administrator"));
        parameter.user = setter.as_ref().map(|user| user.name.clone());
        match faults(&self.view.catalog(), parameter, setter.as_deref()) {
            None => Err(invalid(format!("component {} not found", parameter.component))),
            Some(faults) if faults.is_empty() => Ok(()),
            Some(faults) => Err(invalid(faults.join("\n"))),
        }
    }

    /// Refuses a new policy if its virtual host has used up its share of the memory for declared objects.
    fn check_room_for(&self, set: &SetPolicy) -> Result<(), Failure> {
        let (catalog, max) = (self.view.catalog(), self.info.topology_bytes_max);
        let mut known = catalog.policies(&set.vhost, set.operator);
        if known.any(|known| known.set.name == set.name) || catalog.topology_memory(&set.vhost).has_room(max) {
            return Ok(());
        }
        let text =
            format!("queues, exchanges, bindings and policies take all of limits.client_memory_max ({max} bytes)");
        Err(Failure::new(status::DATA, text))
    }

    fn has_limits(&self, vhost: &str) -> bool {
        self.view.vhost(vhost).is_some_and(|vhost| !vhost.limits.0.is_empty())
    }

    pub(super) fn known_vhost(&self, vhost: &str) -> Result<VhostName, Failure> {
        let known = self.view.vhost(vhost);
        known.map(|vhost| vhost.name.clone()).ok_or_else(|| no_vhost(vhost))
    }

    /// Fails with the status that rabbitmqctl has for listings of a missing user.
    pub(super) fn known_user(&self, user: &str) -> Result<(), Failure> {
        let missing = || format!("User \"{user}\" does not exist (no_such_user)");
        let known = self.view.user(user);
        known.map(|_| ()).ok_or_else(|| Failure::new(status::UNAVAILABLE, missing()))
    }

    fn known_limits(&self, user: &str) -> Result<Limits, Failure> {
        self.known_user(user)?;
        let known = self.view.user(user);
        Ok(known.map(|user| user.limits.clone()).unwrap_or_default())
    }

    pub(super) fn list_policies(&self, vhost: &str, operator: bool) -> Rows {
        self.known_vhost(vhost)?;
        let mut rows = self.policy_rows(vhost, operator, |_| true);
        rows.sort_by_key(|row| row.priority);
        Ok(rows.iter().map(json).collect())
    }

    pub(super) fn matching_policies(&self, vhost: &str, name: &str, is_exchange: bool) -> Rows {
        let mut rows = if is_exchange {
            if self.view.catalog().exchange(vhost, name).is_none() {
                return Err(Failure::new(status::DATA, format!("no exchange '{name}' in vhost '{vhost}'")));
            }
            self.policy_rows(vhost, false, |policy| policy.matches_exchange(name))
        } else {
            let kind = self.queue(vhost, name, status::DATA)?.kind;
            self.policy_rows(vhost, false, |policy| policy.matches_queue(kind, name))
        };
        rows.sort_by_key(|row| std::cmp::Reverse(row.priority));
        Ok(rows.iter().map(json).collect())
    }

    fn policy_rows(
        &self,
        vhost: &str,
        operator: bool,
        is_wanted: impl Fn(&warren_core::metadata::Policy) -> bool,
    ) -> Vec<PolicyRow> {
        let catalog = self.view.catalog();
        let row = |policy: &std::sync::Arc<warren_core::metadata::Policy>| PolicyRow {
            vhost: vhost.to_owned(),
            name: policy.set.name.clone(),
            pattern: policy.set.pattern.clone(),
            apply_to: policy.set.apply_to.name().to_owned(),
            definition: json(&policy.set.definition),
            priority: policy.set.priority,
        };
        catalog.policies(vhost, operator).filter(|policy| is_wanted(policy)).map(row).collect()
    }

    pub(super) fn list_vhost_limits(&self, vhost: Option<&str>) -> Rows {
        vhost.map(|vhost| self.known_vhost(vhost)).transpose()?;
        let catalog = self.view.catalog();
        let wanted = |name: &str| vhost.is_none_or(|vhost| vhost == name);
        let vhosts = catalog.vhosts().filter(|vhost| wanted(&vhost.name));
        let rows = vhosts.map(|vhost| VhostLimitsRow {
            vhost: vhost.name.to_string(),
            limits: match vhost.limits.0.is_empty() {
                true => String::new(),
                false => json(&vhost.limits.0),
            },
        });
        let rows = rows.filter(|row| vhost.is_some() || !row.limits.is_empty());
        Ok(rows.map(|row| json(&row)).collect())
    }

    pub(super) fn list_user_limits(&self, user: Option<&str>) -> Rows {
        user.map(|user| self.known_user(user)).transpose()?;
        let catalog = self.view.catalog();
        let wanted = |known: &warren_core::metadata::User| match user {
            Some(user) => *known.name == *user,
            None => !known.limits.0.is_empty(),
        };
        let users = catalog.users().filter(|user| wanted(user));
        let rows = users.map(|user| UserLimitsRow { user: user.name.to_string(), limits: json(&user.limits.0) });
        Ok(rows.map(|row| json(&row)).collect())
    }

    /// Lists the topic permissions whose user and vhost pass the filter `wanted`.
    pub(super) fn list_topic_permissions(&self, wanted: impl Fn(&str, &str) -> bool) -> Vec<String> {
        let catalog = self.view.catalog();
        let mut rows = Vec::new();
        for (user, vhost, permissions) in catalog.all_topic_permissions() {
            if !wanted(user, vhost) {
                continue;
            }
            rows.extend(permissions.iter().map(|(exchange, permission)| {
                json(&TopicPermissionRow {
                    user: user.to_string(),
                    vhost: vhost.to_string(),
                    exchange: exchange.to_string(),
                    write: permission.text(Access::Write).to_owned(),
                    read: permission.text(Access::Read).to_owned(),
                })
            }));
        }
        rows
    }

    /// Lists a vhost's runtime parameters, or the global ones if `vhost` is empty.
    pub(super) fn list_parameters(&self, vhost: &str) -> Rows {
        if !vhost.is_empty() {
            self.known_vhost(vhost)?;
        }
        let catalog = self.view.catalog();
        let row = |component: &str, name: &str, value: String| {
            json(&ParameterRow { component: component.to_owned(), name: name.to_owned(), value })
        };
        let kept = catalog.parameters().filter(|(of, ..)| *of == vhost);
        let kept = kept.map(|(_, component, name, value)| row(component, name, value.to_owned()));
        let limits = catalog.vhost(vhost).filter(|vhost| !vhost.limits.0.is_empty());
        let (component, name) = LIMITS_OF_VHOST;
        let limits = limits.map(|vhost| row(component, name, json(&vhost.limits.0)));
        Ok(kept.chain(limits).collect())
    }
}

/// Validates a vhost's default queue type.
pub(super) fn check_queue_type(name: &str) -> Result<(), Failure> {
    if name.is_empty() || warren_core::metadata::Kind::from_name(name).is_some() {
        return Ok(());
    }
    Err(Failure::new(status::DATA, format!("unsupported queue type '{name}': there are classic, quorum and stream")))
}

fn document(text: &str) -> Result<Value, Failure> {
    serde_json::from_str(text)
        .map_err(|error| Failure::new(status::UNAVAILABLE, format!("Could not parse JSON document: {error}")))
}

fn invalid(reason: String) -> Failure {
    Failure::new(status::UNAVAILABLE, format!("Validation failed\n\n{reason}"))
}

fn no_vhost(vhost: &str) -> Failure {
    Failure::new(status::DATA, format!("Virtual host '{vhost}' does not exist"))
}

fn limits_of(text: &str, known: &[&str]) -> Result<Limits, Failure> {
    let Value::Object(fields) = document(text)? else {
        return Err(invalid("limits must be a dictionary".to_owned()));
    };
    let number = |(name, value): (String, Value)| match value.as_i64() {
        Some(number) => Ok((name, number)),
        None => Err(invalid(format!("{name} should be an integer, actually was {value}"))),
    };
    let limits: Limits = fields.into_iter().map(number).collect::<Result<_, _>>()?;
    limits.check(known).map_err(|refusal| Failure::new(status::UNAVAILABLE, refusal.to_string()))?;
    Ok(limits)
}
