//! Evaluates queries. A query is true, false, or undecided with a reason. `not` leaves it
//! undecided, and only a true query allows anything.

use std::collections::{BTreeSet, VecDeque};

use futures_util::future::BoxFuture;
use ldap3::Scope;
use warren_config::auth::ldap::{Operand, Query};
use warren_machines::auth::Denial::{self, Failed, Refused};
use warren_model::pattern::Pattern;
use warren_session::logins::{Trace, is_same_in_directory};

use super::directory::{Directory, Search};
use super::names::{Variables, dn_parts};

/// Twice the groups that Active Directory allows in a user's access token.
const GROUPS_MAX: usize = 2_048;

type Outcome = Result<bool, Denial>;

pub(super) struct Evaluation<'a, D> {
    pub(super) directory: &'a mut D,
    pub(super) variables: Variables<'a>,
    pub(super) groups_base: Option<&'a str>,
    pub(super) trace: &'a Trace,
}

impl<'a, D: Directory> Evaluation<'a, D> {
    /// Succeeds if the query is true.
    pub(super) async fn decide(&mut self, title: &str, query: &Query) -> Result<(), Denial> {
        let outcome = self.evaluate(query).await;
        match self.noted(outcome, || title.to_owned()) {
            Ok(true) => Ok(()),
            Ok(false) => Err(Refused(format!("{title} is false"))),
            Err(Refused(reason)) => Err(Refused(format!("{title} is undecided: {reason}"))),
            Err(failure) => Err(failure),
        }
    }

    fn evaluate<'b>(&'b mut self, query: &'b Query) -> BoxFuture<'b, Outcome> {
        Box::pin(async move {
            match query {
                Query::Constant(value) => Ok(*value),
                // A server answers for a hidden entry as for a missing one, so this is never false.
                Query::Exists(dn) => {
                    let dn = self.variables.dn(dn)?;
                    let outcome = self.directory.read(&dn, None).await.map(|_| true);
                    self.noted(outcome, || format!("exists '{dn}'"))
                }
                Query::InGroup { group, attribute } => {
                    let base = &self.variables.dn(group)?;
                    let having = Some((attribute.as_str(), self.member(attribute)?));
                    let found = self
                        .directory
                        .search(Search {
                            base,
                            scope: Scope::Base,
                            having,
                            attribute: None,
                        })
                        .await;
                    self.noted(found.map(|found| !found.is_empty()), || {
                        format!("in_group '{base}' by {attribute}")
                    })
                }
                Query::InGroupNested {
                    group,
                    attribute,
                    is_subtree,
                } => {
                    let group = self.variables.dn(group)?;
                    let scope = if *is_subtree {
                        Scope::Subtree
                    } else {
                        Scope::OneLevel
                    };
                    let outcome = self.is_nested_in(&group, attribute, scope).await;
                    self.noted(outcome, || {
                        format!("in_group_nested '{group}' by {attribute}")
                    })
                }
                Query::For(cases) => {
                    for (variable, value, query) in cases {
                        if self.variables.get(variable)? == value {
                            self.trace.note(|| format!("for: {variable} is '{value}'"));
                            return self.evaluate(query).await;
                        }
                    }
                    Err(Refused("no case of 'for' applies".into()))
                }
                Query::Not(query) => {
                    let outcome = self.evaluate(query).await.map(|value| !value);
                    self.noted(outcome, || "not".into())
                }
                Query::And(queries) | Query::Or(queries) => {
                    let decisive = matches!(query, Query::Or(_));
                    let mut outcome = Ok(!decisive);
                    for query in queries {
                        match self.evaluate(query).await {
                            Ok(value) if value == decisive => return Ok(value),
                            Err(denial) if !matches!(outcome, Err(Failed(_))) => {
                                outcome = Err(denial)
                            }
                            _ => {}
                        }
                    }
                    outcome
                }
                Query::Equals(left, right) => {
                    let is_name = names_user(left) || names_user(right);
                    let left = self.values(left, false).await?;
                    let right = self.values(right, false).await?;
                    let outcome = any_pair(&left, &right, |left, right| match left == right {
                        // Otherwise `Bob` would pass a query that excludes `bob`.
                        false if is_name && is_same_in_directory(left, right) => {
                            Err(Refused("the names differ only in their spelling".into()))
                        }
                        is_equal => Ok(is_equal),
                    });
                    self.noted(outcome, || format!("{left:?} equals {right:?}"))
                }
                Query::Match(texts, expressions) => {
                    let texts = self.values(texts, false).await?;
                    let expressions = self.values(expressions, true).await?;
                    self.noted(any_pair(&texts, &expressions, is_match), || {
                        format!("{texts:?} matches {expressions:?}")
                    })
                }
            }
        })
    }

    /// What a group has for the user. No group has `DOMAIN\user` among its DNs, which must not pass
    /// for a no.
    fn member(&self, attribute: &str) -> Result<&'a str, Denial> {
        match self.variables.get("user_dn")? {
            dn if dn.contains('=') || attribute.eq_ignore_ascii_case("memberUid") => Ok(dn),
            name => Err(Refused(format!(
                "'{name}' is no DN, so groups need dn_lookup_attribute"
            ))),
        }
    }

    /// Searches breadth-first from the user upwards, and visits each group once.
    async fn is_nested_in(&mut self, group: &str, attribute: &str, scope: Scope) -> Outcome {
        let base = self.groups_base.unwrap_or_default();
        let wanted = dn_parts(group);
        let mut members = VecDeque::from([self.member(attribute)?.to_owned()]);
        let mut seen = BTreeSet::new();
        while let Some(member) = members.pop_front() {
            let search = Search {
                base,
                scope,
                having: Some((attribute, &member)),
                attribute: None,
            };
            for parent in self.directory.search(search).await? {
                self.trace
                    .note(|| format!("'{member}' is in the group '{}'", parent.dn));
                let parts = dn_parts(&parent.dn);
                if parts == wanted {
                    return Ok(true);
                }
                members.extend(seen.insert(parts).then_some(parent.dn));
            }
            if seen.len() > GROUPS_MAX {
                return Err(Refused(format!(
                    "the user is in more than {GROUPS_MAX} groups"
                )));
            }
        }
        if !base.is_empty() && !wanted.ends_with(&dn_parts(base)) {
            return Err(Refused(format!("the group is not below '{base}'")));
        }
        self.directory
            .read(group, None)
            .await
            .map(|entry| seen.contains(&dn_parts(&entry.dn)))
    }

    async fn values(
        &mut self,
        operand: &Operand,
        is_expression: bool,
    ) -> Result<Vec<String>, Denial> {
        let (dn, name) = match operand {
            Operand::Text(text) if is_expression => {
                return Ok(vec![self.variables.expression(text)?]);
            }
            Operand::Text(text) => return Ok(vec![self.variables.text(text)?]),
            Operand::Attribute(dn, name) => (self.variables.dn(dn)?, name),
        };
        let entry = self.directory.read(&dn, Some(name)).await?;
        let is_absent = entry.bin_attrs.is_empty() && entry.attrs.values().all(Vec::is_empty);
        match entry
            .attrs
            .into_iter()
            .find(|(own, values)| own.eq_ignore_ascii_case(name) && !values.is_empty())
        {
            Some((_, values)) => Ok(values),
            None if is_absent => Ok(Vec::new()),
            // Active Directory returns the first part of a long list as `member;range=0-1499`.
            None => Err(Refused(format!(
                "{name} of '{dn}' is binary, incomplete, or has another name"
            ))),
        }
    }

    fn noted(&self, outcome: Outcome, what: impl FnOnce() -> String) -> Outcome {
        self.trace.note(|| match &outcome {
            Ok(value) => format!("{}: {value}", what()),
            Err(reason) => format!("{}: undecided: {reason}", what()),
        });
        outcome
    }
}

fn names_user(operand: &Operand) -> bool {
    let variables = [
        "username",
        "user_dn",
        "ad_user",
        "ad_domain",
        "variable_map.username",
    ];
    matches!(operand, Operand::Text(text) if variables.into_iter().any(|name| text.has(name)))
}

fn any_pair(left: &[String], right: &[String], test: impl Fn(&str, &str) -> Outcome) -> Outcome {
    // RabbitMQ does not take one common value for enough.
    if left.len() > 1 && right.len() > 1 {
        return Err(Refused("both sides have several values".into()));
    }
    let mut outcome = Ok(false);
    for (left, right) in left
        .iter()
        .flat_map(|left| right.iter().map(move |right| (left, right)))
    {
        match test(left, right) {
            Ok(true) => return Ok(true),
            other => outcome = outcome.and(other),
        }
    }
    outcome
}

fn is_match(text: &str, expression: &str) -> Outcome {
    let pattern = Pattern::new(expression)
        .map_err(|error| Refused(format!("invalid regular expression: {error}")))?;
    let result = pattern
        .try_match(text, usize::MAX)
        .ok_or_else(|| Refused("the match takes too long".into()))?;
    Ok(result.is_match)
}
