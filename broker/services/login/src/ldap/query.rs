//! Evaluates the configured queries that decide on an LDAP user's tags and permissions. A query is
//! true, false, or *undecided* with a reason, for example because an entry cannot be read. The
//! `not` of an undecided query is undecided too, and only a true query allows anything.

use std::collections::{BTreeSet, VecDeque};

use futures_util::future::BoxFuture;
use ldap3::Scope;
use warren_config::auth::ldap::{Operand, Query, Template};
use warren_machines::auth::DenialReason::{self, NoUsableAnswer, Refused};
use warren_model::pattern::Pattern;
use warren_session::logins::{LoginTrace, is_same_ldap_name};

use super::directory::{Directory, Search};
use super::names::{Variables, split_dn};

/// The most groups that a search for nested groups visits: twice as many as Active Directory allows
/// in a user's access token.
const VISITED_GROUPS_MAX: usize = 2_048;

/// The variables that hold the user's name, or a part or form of it.
const USER_NAME_VARIABLES: [&str; 5] = [
    "username",
    "user_dn",
    "ad_user",
    "ad_domain",
    "variable_map.username",
];

/// A query's value. [`Refused`] means that the query is undecided, and [`NoUsableAnswer`] that the
/// directory could not be asked.
type QueryOutcome = Result<bool, DenialReason>;

/// What the queries of one login or permission check are evaluated against.
pub(super) struct QueryEvaluator<'a, D> {
    pub(super) directory: &'a mut D,
    pub(super) variables: Variables<'a>,
    /// The DN below which nested groups are searched.
    pub(super) group_search_base: Option<&'a str>,
    pub(super) trace: &'a LoginTrace,
}

impl<'a, D: Directory> QueryEvaluator<'a, D> {
    /// Evaluates a query, and succeeds only if it is true. `title` names the query in the trace and
    /// in a refusal.
    pub(super) async fn require_true(
        &mut self,
        title: &str,
        query: &Query,
    ) -> Result<(), DenialReason> {
        let outcome = self.evaluate(query).await;
        self.trace_outcome(&outcome, || title.to_owned());
        match outcome {
            Ok(true) => Ok(()),
            Ok(false) => Err(Refused(format!("{title} is false"))),
            Err(Refused(reason)) => Err(Refused(format!("{title} is undecided: {reason}"))),
            Err(failure) => Err(failure),
        }
    }

    /// Evaluates any query. The future is boxed because queries nest.
    fn evaluate<'b>(&'b mut self, query: &'b Query) -> BoxFuture<'b, QueryOutcome> {
        Box::pin(async move {
            match query {
                Query::Constant(value) => Ok(*value),
                Query::Exists(dn) => self.evaluate_exists(dn).await,
                Query::InGroup { group, attribute } => {
                    self.evaluate_in_group(group, attribute).await
                }
                Query::InGroupNested {
                    group,
                    attribute,
                    is_subtree,
                } => {
                    let group = self.variables.fill_dn(group)?;
                    let scope = if *is_subtree {
                        Scope::Subtree
                    } else {
                        Scope::OneLevel
                    };
                    let outcome = self.is_nested_member(&group, attribute, scope).await;
                    self.trace_outcome(&outcome, || {
                        format!("in_group_nested '{group}' by {attribute}")
                    });
                    outcome
                }
                Query::For(cases) => {
                    for (variable, value, query) in cases {
                        if self.variables.get(variable)? == value {
                            self.trace
                                .record_step(|| format!("for: {variable} is '{value}'"));
                            return self.evaluate(query).await;
                        }
                    }
                    Err(Refused("no case of 'for' applies".into()))
                }
                Query::Not(query) => {
                    let outcome = self.evaluate(query).await.map(|value| !value);
                    self.trace_outcome(&outcome, || "not".into());
                    outcome
                }
                Query::And(queries) => self.evaluate_short_circuit(false, queries).await,
                Query::Or(queries) => self.evaluate_short_circuit(true, queries).await,
                Query::Equals(left, right) => self.evaluate_equals(left, right).await,
                Query::Match(text, regex) => self.evaluate_match(text, regex).await,
            }
        })
    }

    /// Evaluates `exists`, which is true or undecided but never false. A server gives the same
    /// answer for a hidden entry as for a missing one, so absence cannot be proved.
    async fn evaluate_exists(&mut self, dn: &Template) -> QueryOutcome {
        let dn = self.variables.fill_dn(dn)?;
        let outcome = self.directory.read_entry(&dn, None).await.map(|_| true);
        self.trace_outcome(&outcome, || format!("exists '{dn}'"));
        outcome
    }

    /// Evaluates `in_group`: whether the group's `attribute` lists the user directly.
    async fn evaluate_in_group(&mut self, group: &Template, attribute: &str) -> QueryOutcome {
        let group = self.variables.fill_dn(group)?;
        let search = Search {
            base: &group,
            scope: Scope::Base,
            attribute_filter: Some((attribute, self.user_member_value(attribute)?)),
            returned_attribute: None,
        };
        let found = self.directory.search(search).await;
        let outcome = found.map(|entries| !entries.is_empty());
        self.trace_outcome(&outcome, || format!("in_group '{group}' by {attribute}"));
        outcome
    }

    /// Evaluates `and` or `or`. The operands are evaluated in order until one has `decisive_value`,
    /// which is false for `and` and true for `or`. If none has that value, and an operand has
    /// failed or is undecided, then the whole query fails or is undecided too.
    async fn evaluate_short_circuit(
        &mut self,
        decisive_value: bool,
        queries: &[Query],
    ) -> QueryOutcome {
        let mut outcome = Ok(!decisive_value);
        for query in queries {
            match self.evaluate(query).await {
                Ok(value) if value == decisive_value => return Ok(value),
                Ok(_) => {}
                Err(denial) => {
                    // Keep the first `NoUsableAnswer`. An undecided outcome is replaced by any
                    // later error.
                    if !matches!(outcome, Err(NoUsableAnswer(_))) {
                        outcome = Err(denial);
                    }
                }
            }
        }
        outcome
    }

    /// Evaluates `equals`. If the operands compare the user's name, and differ only in a way that
    /// the directory ignores, such as in case, the query is undecided. Otherwise `Bob` would pass a
    /// query that excludes `bob`.
    async fn evaluate_equals(&mut self, left: &Operand, right: &Operand) -> QueryOutcome {
        let compares_user_name = contains_user_name(left) || contains_user_name(right);
        let left_values = self.operand_values(left).await?;
        let right_values = self.operand_values(right).await?;

        let outcome = any_pair_matches(&left_values, &right_values, |left, right| {
            if left == right {
                return Ok(true);
            }
            if compares_user_name && is_same_ldap_name(left, right) {
                return Err(Refused("the names differ only in their spelling".into()));
            }
            Ok(false)
        });
        self.trace_outcome(&outcome, || {
            format!("{left_values:?} equals {right_values:?}")
        });
        outcome
    }

    /// Evaluates `match`: whether a value of `text` matches a regular expression of `regex`.
    async fn evaluate_match(&mut self, text: &Operand, regex: &Operand) -> QueryOutcome {
        let texts = self.operand_values(text).await?;
        let regexes = match regex {
            Operand::Text(template) => vec![self.variables.fill_regex(template)?],
            Operand::Attribute(dn, name) => self.read_attribute(dn, name).await?,
        };

        let outcome = any_pair_matches(&texts, &regexes, is_match);
        self.trace_outcome(&outcome, || format!("{texts:?} matches {regexes:?}"));
        outcome
    }

    /// The value by which a group's `attribute` would list the user, normally the user's DN. If
    /// only a name like `DOMAIN\user` is known, the query is undecided: no list of DNs contains
    /// such a name, and that must not be taken as proof that the user is not a member.
    fn user_member_value(&self, attribute: &str) -> Result<&'a str, DenialReason> {
        let user_dn = self.variables.get("user_dn")?;
        let is_dn = user_dn.contains('=');
        let lists_plain_names = attribute.eq_ignore_ascii_case("memberUid");
        if !is_dn && !lists_plain_names {
            return Err(Refused(format!(
                "'{user_dn}' is no DN, so groups need dn_lookup_attribute"
            )));
        }
        Ok(user_dn)
    }

    /// Whether the user is in `group`, directly or through other groups. Searches breadth-first
    /// from the user upwards, and visits each group once.
    async fn is_nested_member(
        &mut self,
        group: &str,
        attribute: &str,
        scope: Scope,
    ) -> QueryOutcome {
        let base = self.group_search_base.unwrap_or_default();
        let wanted_group = split_dn(group);
        let mut members = VecDeque::from([self.user_member_value(attribute)?.to_owned()]);
        let mut visited_groups = BTreeSet::new();

        while let Some(member) = members.pop_front() {
            let search = Search {
                base,
                scope,
                attribute_filter: Some((attribute, &member)),
                returned_attribute: None,
            };
            for parent in self.directory.search(search).await? {
                self.trace
                    .record_step(|| format!("'{member}' is in the group '{}'", parent.dn));
                let parent_group = split_dn(&parent.dn);
                if parent_group == wanted_group {
                    return Ok(true);
                }
                let is_new = visited_groups.insert(parent_group);
                if is_new {
                    members.push_back(parent.dn);
                }
            }
            if visited_groups.len() > VISITED_GROUPS_MAX {
                return Err(Refused(format!(
                    "the user is in more than {VISITED_GROUPS_MAX} groups"
                )));
            }
        }

        // The group was not found. That only proves that the user is no member if the group exists
        // and lies below the search base. Reading it also gives the server's spelling of its DN,
        // which may differ from the query's, so the visited groups are checked once more.
        if !base.is_empty() && !wanted_group.ends_with(&split_dn(base)) {
            return Err(Refused(format!("the group is not below '{base}'")));
        }
        let entry = self.directory.read_entry(group, None).await?;
        Ok(visited_groups.contains(&split_dn(&entry.dn)))
    }

    /// The values of an operand: one for a text, and any number for an attribute.
    async fn operand_values(&mut self, operand: &Operand) -> Result<Vec<String>, DenialReason> {
        match operand {
            Operand::Text(template) => Ok(vec![self.variables.fill_text(template)?]),
            Operand::Attribute(dn, name) => self.read_attribute(dn, name).await,
        }
    }

    /// Reads the values of the attribute `name` of the entry `dn`. An absent attribute has none.
    async fn read_attribute(
        &mut self,
        dn: &Template,
        name: &str,
    ) -> Result<Vec<String>, DenialReason> {
        let dn = self.variables.fill_dn(dn)?;
        let entry = self.directory.read_entry(&dn, Some(name)).await?;

        let is_absent = entry.bin_attrs.is_empty() && entry.attrs.values().all(Vec::is_empty);
        if is_absent {
            return Ok(Vec::new());
        }
        for (returned_name, values) in entry.attrs {
            if returned_name.eq_ignore_ascii_case(name) && !values.is_empty() {
                return Ok(values);
            }
        }

        // Active Directory returns the first part of a long list as `member;range=0-1499`.
        Err(Refused(format!(
            "{name} of '{dn}' is binary, incomplete, or has another name"
        )))
    }

    /// Adds a query's outcome to the trace, after the text that `describe_query` returns.
    fn trace_outcome(&self, outcome: &QueryOutcome, describe_query: impl FnOnce() -> String) {
        self.trace.record_step(|| match outcome {
            Ok(value) => format!("{}: {value}", describe_query()),
            Err(reason) => format!("{}: undecided: {reason}", describe_query()),
        });
    }
}

/// Whether the operand is a text with a variable that holds the user's name.
fn contains_user_name(operand: &Operand) -> bool {
    let Operand::Text(template) = operand else {
        return false;
    };
    USER_NAME_VARIABLES.iter().any(|name| template.has(name))
}

/// Whether `test` is true for some value of `left` with some value of `right`. If it is true for no
/// pair, the first undecided pair leaves the whole undecided.
fn any_pair_matches(
    left: &[String],
    right: &[String],
    test: impl Fn(&str, &str) -> QueryOutcome,
) -> QueryOutcome {
    // As in RabbitMQ, two lists do not match just because they have a value in common.
    if left.len() > 1 && right.len() > 1 {
        return Err(Refused("both sides have several values".into()));
    }

    let mut outcome = Ok(false);
    for left_value in left {
        for right_value in right {
            match test(left_value, right_value) {
                Ok(true) => return Ok(true),
                Err(denial) if outcome.is_ok() => outcome = Err(denial),
                _ => {}
            }
        }
    }
    outcome
}

/// Whether `text` matches `regex`. An invalid or too slow expression leaves that undecided.
fn is_match(text: &str, regex: &str) -> QueryOutcome {
    let pattern = Pattern::new(regex)
        .map_err(|error| Refused(format!("invalid regular expression: {error}")))?;
    let result = pattern
        .match_within_budget(text, usize::MAX)
        .ok_or_else(|| Refused("the match takes too long".into()))?;
    Ok(result.is_match)
}
