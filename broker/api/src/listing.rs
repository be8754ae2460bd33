//! Replies that are lists. Each row says to which virtual host it belongs, so that no row can pass
//! the tenant filter by saying nothing.

use std::cmp::Ordering;

use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Map, Value};
use warren_model::pattern::Pattern;

use self::selection::Selected;
use crate::pacing::{matching, try_match};
use crate::{Failure, Scope, json};

mod selection;

/// An item of a reply that is a `Vec`.
pub trait Row: Serialize + JsonSchema + 'static {
    /// What the HTTP API's parameter `name` searches in.
    fn name(&self) -> &str;

    /// Whose row this is: a virtual host's, or the cluster's.
    fn scope(&self) -> Scope<'_>;
}

/// The data of a list that may be long. Its rows are built one at a time, while they are sent.
/// `index` is always less than [`RowSource::row_count`].
pub trait RowSource: 'static {
    type Row<'a>: Serialize + JsonSchema;

    fn row_count(&self) -> usize;

    /// What the HTTP API's parameter `name` searches in.
    fn name(&self, index: usize) -> &str;

    /// Whose row this is: a virtual host's, or the cluster's.
    fn scope(&self, index: usize) -> Scope<'_>;

    /// Builds a row. Fields that are not among the `wanted` ones are not sent, so it need not compute
    /// them.
    fn row(&self, index: usize, wanted: &Columns) -> Self::Row<'_>;

    /// The value of the field at `path`, if it can be told without building the row.
    fn sort_key(&self, _index: usize, _path: &[String]) -> Option<SortKey> {
        None
    }
}

impl<R: Row> RowSource for Vec<R> {
    type Row<'a> = &'a R;

    fn row_count(&self) -> usize {
        self.len()
    }

    fn name(&self, index: usize) -> &str {
        self[index].name()
    }

    fn scope(&self, index: usize) -> Scope<'_> {
        self[index].scope()
    }

    fn row(&self, index: usize, _: &Columns) -> &R {
        &self[index]
    }
}

/// A reply with the rows of a [`RowSource`].
pub struct Listing<S> {
    source: S,
    /// The indexes of the rows that the caller may see.
    visible: Vec<usize>,
}

impl<S: RowSource> Listing<S> {
    pub fn new(source: S) -> Self {
        let visible = Vec::from_iter(0..source.row_count());
        Self { source, visible }
    }

    pub(crate) fn retain(&mut self, is_visible: &dyn Fn(Scope<'_>) -> bool) {
        // The rows of one scope usually follow each other, and share one decision.
        let mut last_scope = None;
        let mut is_last_visible = false;
        self.visible.retain(|index| {
            let scope = self.source.scope(*index);
            if last_scope != Some(scope) {
                last_scope = Some(scope);
                is_last_visible = is_visible(scope);
            }
            is_last_visible
        });
    }

    /// Builds the rows, with all their fields.
    pub fn rows(&self) -> impl Iterator<Item = S::Row<'_>> {
        self.visible
            .iter()
            .map(|index| self.source.row(*index, &Columns::ALL))
    }

    pub fn into_rows(self) -> Rows {
        Rows {
            source: Box::new(self.source),
            visible: self.visible,
        }
    }
}

/// A [`Listing`] without its type, so that all lists share the code that sorts and sends them.
pub struct Rows {
    source: Box<dyn JsonSource>,
    visible: Vec<usize>,
}

impl Rows {
    pub fn len(&self) -> usize {
        self.visible.len()
    }

    pub fn is_empty(&self) -> bool {
        self.visible.is_empty()
    }

    /// What the HTTP API's parameter `name` searches in.
    pub fn name(&self, position: usize) -> &str {
        self.source.name(self.visible[position])
    }

    /// A row as a JSON document. It has the `wanted` fields, and perhaps others.
    pub fn json(&self, position: usize, wanted: &Columns) -> String {
        let mut text = Vec::new();
        self.append_json(&mut text, position, wanted);
        String::from_utf8(text).expect("JSON is UTF-8")
    }

    /// Appends what [`Rows::json`] returns to `text`.
    pub fn append_json(&self, text: &mut Vec<u8>, position: usize, wanted: &Columns) {
        self.source
            .append_json(text, self.visible[position], wanted);
    }

    /// The value of the field at `path`, if it can be told without building the row.
    pub fn sort_key(&self, position: usize, path: &[String]) -> Option<SortKey> {
        self.source.sort_key(self.visible[position], path)
    }
}

/// The part of [`RowSource`] that a trait object can have.
trait JsonSource {
    fn name(&self, index: usize) -> &str;
    fn append_json(&self, text: &mut Vec<u8>, index: usize, wanted: &Columns);
    fn sort_key(&self, index: usize, path: &[String]) -> Option<SortKey>;
}

impl<S: RowSource> JsonSource for S {
    fn name(&self, index: usize) -> &str {
        RowSource::name(self, index)
    }

    fn append_json(&self, text: &mut Vec<u8>, index: usize, wanted: &Columns) {
        let row = self.row(index, wanted);
        if wanted.is_all() {
            json::append(text, &row);
        } else {
            json::append(text, &Selected { row, wanted });
        }
    }

    fn sort_key(&self, index: usize, path: &[String]) -> Option<SortKey> {
        RowSource::sort_key(self, index, path)
    }
}

/// The fields that a caller has asked for, each a path into a row.
#[derive(Clone, Debug)]
pub struct Columns(Option<Vec<Vec<String>>>);

impl Columns {
    pub const ALL: Self = Self(None);

    /// Parses a list such as `name,message_stats.publish`. An empty text selects all fields.
    pub fn parse(text: &str) -> Self {
        if text.is_empty() {
            return Self::ALL;
        }

        let path_of = |column: &str| column.split('.').map(str::to_owned).collect();
        let mut paths: Vec<(usize, Vec<String>)> =
            text.split(',').map(path_of).enumerate().collect();
        // Each column copies its value, so one that repeats or lies within another must go.
        paths.sort_by(|one, other| one.1.cmp(&other.1));
        paths.dedup_by(|later, earlier| later.1.starts_with(&earlier.1));
        paths.sort_unstable_by_key(|(position, _)| *position);
        Self(Some(paths.into_iter().map(|(_, path)| path).collect()))
    }

    /// Selects the one field at `path`.
    pub fn only(path: Vec<String>) -> Self {
        Self(Some(vec![path]))
    }

    pub fn is_all(&self) -> bool {
        self.0.is_none()
    }

    /// Whether the top-level field `name`, or a part of it, is wanted.
    pub fn has(&self, name: &str) -> bool {
        self.has_bytes(name.as_bytes())
    }

    fn has_bytes(&self, name: &[u8]) -> bool {
        let Some(paths) = &self.0 else {
            return true;
        };
        paths
            .iter()
            .any(|path| path.first().is_some_and(|first| first.as_bytes() == name))
    }

    /// The row without the fields that are not wanted.
    pub fn select(&self, row: Value) -> Value {
        let Some(paths) = &self.0 else {
            return row;
        };
        let mut kept = Map::new();
        for path in paths {
            if let Some(value) = value_at(&row, path) {
                insert_at(&mut kept, path, value.clone());
            }
        }
        Value::Object(kept)
    }
}

fn value_at<'a>(row: &'a Value, path: &[String]) -> Option<&'a Value> {
    path.iter().try_fold(row, |value, key| value.get(key))
}

fn insert_at(object: &mut Map<String, Value>, path: &[String], value: Value) {
    match path {
        [] => {}
        [last] => {
            object.insert(last.clone(), value);
        }
        [first, rest @ ..] => {
            let inner = object
                .entry(first.clone())
                .or_insert_with(|| Value::Object(Map::new()));
            if let Value::Object(inner) = inner {
                insert_at(inner, rest, value);
            }
        }
    }
}

/// Selects rows by a part of their names, in upper or lower case.
#[derive(Clone, Debug)]
pub struct NameFilter {
    pub text: String,
    /// Whether the text is a regular expression.
    pub is_regex: bool,
}

impl NameFilter {
    /// Keeps the items whose names match.
    ///
    /// # Errors
    ///
    /// Fails if the regular expression is invalid, or takes too long.
    pub async fn select<'a, T: Copy>(
        &self,
        mut items: Vec<T>,
        name_of: impl Fn(T) -> &'a str,
    ) -> Result<Vec<T>, Failure> {
        if !self.is_regex {
            let text = self.text.to_lowercase();
            items.retain(|item| name_of(*item).to_lowercase().contains(&text));
            return Ok(items);
        }

        let pattern = Pattern::new(&format!("(?i){}", self.text))
            .map_err(|error| Failure::invalid(format!("name is no regular expression: {error}")))?;
        matching("name", items, |item| try_match(&pattern, name_of(*item))).await
    }
}

/// What a row is sorted by. Numbers sort before texts, and a missing value counts as 0.
#[derive(Debug, PartialEq)]
pub enum SortKey {
    Number(f64),
    Text(String),
}

impl SortKey {
    /// The key of the field at `path`.
    pub fn of(row: &Value, path: &[String]) -> Self {
        match value_at(row, path) {
            Some(Value::String(text)) => Self::Text(text.clone()),
            Some(Value::Bool(flag)) => Self::Number(f64::from(u8::from(*flag))),
            Some(value) => Self::Number(value.as_f64().unwrap_or(0.0)),
            None => Self::Number(0.0),
        }
    }

    fn compare(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Number(one), Self::Number(other)) => one.total_cmp(other),
            (Self::Text(one), Self::Text(other)) => one.cmp(other),
            (Self::Number(_), Self::Text(_)) => Ordering::Less,
            (Self::Text(_), Self::Number(_)) => Ordering::Greater,
        }
    }
}

/// Sorts positions by their keys. Those with equal keys keep their order.
pub fn sorted(mut keyed: Vec<(SortKey, usize)>, is_reversed: bool) -> Vec<usize> {
    keyed.sort_by(|(one, _), (other, _)| {
        if is_reversed {
            other.compare(one)
        } else {
            one.compare(other)
        }
    });
    keyed.into_iter().map(|(_, position)| position).collect()
}
