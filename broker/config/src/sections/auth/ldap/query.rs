//! The syntax of RabbitMQ's LDAP queries, which are Erlang terms. See
//! <https://www.rabbitmq.com/docs/ldap>.

use std::str::FromStr;
use std::sync::LazyLock;

use regex::Regex;
use warren_model::erlang::{self, Term};
use warren_model::pattern::Pattern;

/// The variables that follow from the name in a login.
const USER_VARIABLES: &str = "username ad_domain ad_user";
/// Those of queries. Not every check has all of them.
const VARIABLES: &str = "username ad_domain ad_user user_dn vhost resource name permission routing_key client_id \
    variable_map.username variable_map.vhost variable_map.client_id";

#[derive(Debug, PartialEq, Eq)]
pub enum Query {
    Constant(bool),
    Exists(Template),
    InGroup {
        group: Template,
        attribute: String,
    },
    InGroupNested {
        group: Template,
        attribute: String,
        is_subtree: bool,
    },
    /// The first case whose variable has the value decides.
    For(Vec<(&'static str, String, Query)>),
    Not(Box<Query>),
    And(Vec<Query>),
    Or(Vec<Query>),
    Equals(Operand, Operand),
    /// A text and a regular expression.
    Match(Operand, Operand),
}

#[derive(Debug, PartialEq, Eq)]
pub enum Operand {
    Text(Template),
    /// The values that an entry has for an attribute.
    Attribute(Template, String),
}

/// A text with variables such as `${username}`.
#[derive(Debug, PartialEq, Eq)]
pub struct Template(pub Vec<Piece>);

#[derive(Debug, PartialEq, Eq)]
pub enum Piece {
    /// It is never empty.
    Text(String),
    Variable(&'static str),
}

impl FromStr for Query {
    type Err = String;

    fn from_str(code: &str) -> Result<Self, String> {
        query(&term(code)?)
    }
}

impl Query {
    /// Whether one of the innermost queries passes the test.
    pub(super) fn contains(&self, test: fn(&Self) -> bool) -> bool {
        match self {
            Self::For(cases) => cases.iter().any(|(_, _, query)| query.contains(test)),
            Self::Not(query) => query.contains(test),
            Self::And(queries) | Self::Or(queries) => {
                queries.iter().any(|query| query.contains(test))
            }
            _ => test(self),
        }
    }

    pub fn reads_directory(&self) -> bool {
        use Operand::Text;
        self.contains(|part| {
            !matches!(
                part,
                Self::Constant(_) | Self::Equals(Text(_), Text(_)) | Self::Match(Text(_), Text(_))
            )
        })
    }
}

impl Template {
    pub(super) fn for_user(text: &str) -> Result<Self, String> {
        let template = Self::new(text, USER_VARIABLES)?;
        // Otherwise one password would be good for every name.
        let names_user = template.has("username") || template.has("ad_user");
        names_user
            .then_some(template)
            .ok_or_else(|| "must contain ${username} or ${ad_user}".into())
    }

    fn new(mut text: &str, known: &'static str) -> Result<Self, String> {
        let mut pieces = Vec::new();
        while let Some((before, rest)) = text.split_once("${") {
            let (name, after) = rest.split_once('}').ok_or("a variable lacks its }")?;
            pieces.extend([
                Piece::Text(before.into()),
                Piece::Variable(variable(name, known)?),
            ]);
            text = after;
        }
        pieces.push(Piece::Text(text.into()));
        pieces.retain(|piece| !matches!(piece, Piece::Text(text) if text.is_empty()));
        Ok(Self(pieces))
    }

    pub fn has(&self, variable: &'static str) -> bool {
        self.0.contains(&Piece::Variable(variable))
    }

    /// The text with a letter in the place of each variable.
    pub fn example(&self) -> String {
        self.0
            .iter()
            .map(|piece| {
                if let Piece::Text(text) = piece {
                    text
                } else {
                    "a"
                }
            })
            .collect()
    }
}

/// Parses `[{Tag, Query}, ...]`.
pub(super) fn tags(code: &str) -> Result<Vec<(String, Query)>, String> {
    list(&term(code)?, |item| match item.tuple_elements() {
        [tag, condition] => Ok((text(tag)?.to_owned(), query(condition)?)),
        _ => Err(format!("{item} is not {{Tag, Query}}")),
    })
}

/// Whether the name can stand before the `=` of a filter. With colons, it names a matching rule
/// too.
pub(super) fn is_attribute(name: &str) -> bool {
    static SYNTAX: LazyLock<Regex> = LazyLock::new(|| {
        let name = r"([a-zA-Z][a-zA-Z0-9-]*|[0-9](\.(0|[1-9][0-9]*))+)";
        Regex::new(&format!("^{name}(;[a-zA-Z0-9-]+)*(:{name}:)?$")).expect("it is valid")
    });
    SYNTAX.is_match(name)
}

fn term(code: &str) -> Result<Term, String> {
    let code = format!(
        "{}.",
        erlang::without_comments(code).trim().trim_end_matches('.')
    );
    let terms = erlang::parse(&code)
        .map_err(|offset| format!("the Erlang term cannot be read at byte {offset}"))?;
    <[Term; 1]>::try_from(terms)
        .map(|[term]| term)
        .map_err(|_| "must be one Erlang term".into())
}

fn query(term: &Term) -> Result<Query, String> {
    let wrong = || format!("{term} is not a query");
    let [Term::Atom(kind), arguments @ ..] = term.tuple_elements() else {
        return Err(wrong());
    };
    let membership = || {
        arguments
            .get(1)
            .map_or_else(|| Ok("member".into()), attribute)
    };
    Ok(match (kind.as_str(), arguments) {
        ("constant", [Term::Atom(value)]) => Query::Constant(value.parse().map_err(|_| wrong())?),
        ("exists", [dn]) => Query::Exists(template(dn)?),
        ("in_group", [group] | [group, _]) => Query::InGroup {
            group: template(group)?,
            attribute: membership()?,
        },
        ("in_group_nested", [group] | [group, _] | [group, _, _]) => {
            let is_subtree = match arguments.get(2).map(text).transpose()? {
                None | Some("subtree") => true,
                Some("single_level" | "singlelevel" | "one_level" | "onelevel") => false,
                Some(other) => {
                    return Err(format!(
                        "the scope {other} is neither subtree nor single_level"
                    ));
                }
            };
            Query::InGroupNested {
                group: template(group)?,
                attribute: membership()?,
                is_subtree,
            }
        }
        ("for", [cases]) => Query::For(list(cases, |case| match case.tuple_elements() {
            [name, value, then] => Ok((
                variable(text(name)?, VARIABLES)?,
                text(value)?.to_owned(),
                query(then)?,
            )),
            _ => Err(format!("{case} is not {{Variable, Value, Query}}")),
        })?),
        ("not", [inner]) => Query::Not(Box::new(query(inner)?)),
        ("and", [all]) => Query::And(list(all, query)?),
        ("or", [any]) => Query::Or(list(any, query)?),
        ("equals", [left, right]) => Query::Equals(operand(left)?, operand(right)?),
        ("match", [subject, written]) => {
            let expression = operand(written)?;
            if let Operand::Text(text) = &expression {
                Pattern::new(&text.example())
                    .map_err(|error| format!("{written} is no regular expression: {error}"))?;
            }
            Query::Match(operand(subject)?, expression)
        }
        _ => return Err(wrong()),
    })
}

fn operand(term: &Term) -> Result<Operand, String> {
    match term.tuple_elements() {
        [Term::Atom(kind), text] if kind == "string" => template(text).map(Operand::Text),
        [Term::Atom(kind), dn, name] if kind == "attribute" => {
            Ok(Operand::Attribute(template(dn)?, attribute(name)?))
        }
        _ => template(term).map(Operand::Text),
    }
}

fn list<T>(term: &Term, item: fn(&Term) -> Result<T, String>) -> Result<Vec<T>, String> {
    if let Term::List(items) = term {
        items.iter().map(item).collect()
    } else {
        Err(format!("{term} is not a list"))
    }
}

fn text(term: &Term) -> Result<&str, String> {
    term.as_text()
        .ok_or_else(|| format!("{term} is not a string"))
}

fn template(term: &Term) -> Result<Template, String> {
    Template::new(text(term)?, VARIABLES)
}

fn attribute(term: &Term) -> Result<String, String> {
    let name = term.as_text().filter(|name| is_attribute(name));
    name.map(str::to_owned)
        .ok_or_else(|| format!("{term} is not the name of an attribute"))
}

fn variable(name: &str, known: &'static str) -> Result<&'static str, String> {
    known
        .split(' ')
        .find(|known| *known == name)
        .ok_or_else(|| format!("{name} is none of the variables {known}"))
}
