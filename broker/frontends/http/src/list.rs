//! List responses: pagination, sorting, filtering by name and column selection.
//!
//! Rows are rendered one at a time and streamed, so that a long list takes little memory.

use std::cmp::Ordering;

use serde_json::{Map, Value, json};
use tokio::time::{Duration, Instant};
use warren_model::pattern::Pattern;

use super::body::CHUNK_LEN;
use super::objects::fields;
use super::request::Call;
use super::response::{Handled, Response};

const PAGE_SIZE: usize = 100;
const PAGE_SIZE_MAX: usize = 500;
/// The total time that one request may spend matching its regular expression.
const MATCH_BUDGET: Duration = Duration::from_secs(1);
/// The steps that it may spend on one name, during which it cannot yield.
const MATCH_STEPS_MAX: usize = 64 << 10;
/// How long a request works before yielding to other requests.
const SLICE: Duration = Duration::from_millis(2);

/// The name of the row at each position. Rows are known by their positions, so that all lists share
/// one compiled copy of this module.
type Names<'a, 'name> = &'a dyn Fn(usize) -> &'name str;

/// Renders the row at a position. It may skip the fields outside the given columns.
type Render<'a> = &'a dyn Fn(usize, &Columns) -> Row;

pub(super) enum Row {
    Value(Value),
    Json(String),
}

impl Row {
    pub(super) fn into_value(self) -> Value {
        match self {
            Self::Value(value) => value,
            Self::Json(text) => warren_api::json::read(&text).unwrap_or_default(),
        }
    }
}

/// The requested page.
#[derive(Debug)]
struct Page {
    number: usize,
    size: usize,
}

fn page(call: &Call) -> Result<Option<Page>, Response> {
    let number = |key| {
        let text = call.query(key).filter(|text| !text.is_empty());
        let number = text.map(str::parse::<i64>).transpose();
        number.map_err(|_| Response::bad_request("Pagination parameters are invalid"))
    };
    let (page, page_size) = (number("page")?, number("page_size")?);
    let Some(page) = page else { return Ok(None) };
    let within = |number: i64, max: usize| {
        usize::try_from(number)
            .ok()
            .filter(|number| (1..=max).contains(number))
    };
    match (
        within(page, usize::MAX),
        within(page_size.unwrap_or(PAGE_SIZE as i64), PAGE_SIZE_MAX),
    ) {
        (Some(number), Some(size)) => Ok(Some(Page { number, size })),
        _ => {
            let size = page_size.map_or_else(|| "undefined".to_owned(), |size| size.to_string());
            let text =
                format!("Invalid pagination parameters: page number {page}, page size {size}");
            Err(Response::error(400, "invalid_pagination_parameters", text))
        }
    }
}

/// Keeps the positions of the rows that match the parameters `name` and `use_regex`, ignoring case.
pub(super) async fn search(
    call: &Call,
    mut items: Vec<usize>,
    name: Names<'_, '_>,
) -> Result<Vec<usize>, Response> {
    let Some(wanted) = call.query("name").filter(|wanted| !wanted.is_empty()) else {
        return Ok(items);
    };
    if !call.is_set("use_regex") {
        let lower = wanted.to_lowercase();
        items.retain(|item| name(*item).to_lowercase().contains(&lower));
        return Ok(items);
    }
    let pattern = Pattern::new(&format!("(?i){wanted}"));
    let pattern = pattern.map_err(|error| {
        Response::bad_request(format!("name is no regular expression: {error}"))
    })?;
    matching("name", items, |item| try_match(&pattern, name(*item))).await
}

/// Matches a client's expression against one name; `None` if that takes too long.
pub(super) fn try_match(pattern: &Pattern, name: &str) -> Option<bool> {
    pattern
        .match_within_budget(name, MATCH_STEPS_MAX)
        .map(|result| result.is_match)
}

/// Keeps the items that match the client's regular expression in `parameter`. Yields to other
/// requests meanwhile, and fails after [`MATCH_BUDGET`] or when `is_match` gives up.
pub(super) async fn matching<T>(
    parameter: &str,
    items: Vec<T>,
    is_match: impl Fn(&T) -> Option<bool>,
) -> Result<Vec<T>, Response> {
    let too_slow = || {
        Response::bad_request(format!(
            "the regular expression in {parameter} takes too long"
        ))
    };
    let mut kept = Vec::new();
    let (mut spent, mut resumed) = (Duration::ZERO, Instant::now());
    for item in items {
        if is_match(&item).ok_or_else(too_slow)? {
            kept.push(item);
        }
        let slice = resumed.elapsed();
        if slice >= SLICE {
            spent += slice;
            if spent > MATCH_BUDGET {
                return Err(too_slow());
            }
            tokio::task::yield_now().await;
            resumed = Instant::now();
        }
    }
    Ok(kept)
}

/// The requested columns, each a path into the row. `None` selects all.
#[derive(Clone, Debug)]
pub(super) struct Columns(Option<Vec<Vec<String>>>);

impl Columns {
    pub(super) fn of(call: &Call) -> Self {
        let text = call.query("columns").filter(|text| !text.is_empty());
        let path = |column: &str| column.split('.').map(str::to_owned).collect();
        Self(text.map(|text| {
            // Each column copies its value, so one that repeats or lies within another must go.
            let mut paths: Vec<(usize, Vec<String>)> =
                text.split(',').map(path).enumerate().collect();
            paths.sort_by(|one, other| one.1.cmp(&other.1));
            paths.dedup_by(|later, earlier| later.1.starts_with(&earlier.1));
            paths.sort_unstable_by_key(|(at, _)| *at);
            paths.into_iter().map(|(_, path)| path).collect()
        }))
    }

    /// Whether the top-level field `name`, or a part of it, is wanted.
    pub(super) fn has(&self, name: &str) -> bool {
        let starts_there = |path: &Vec<String>| path.first().is_some_and(|first| first == name);
        self.0
            .as_ref()
            .is_none_or(|columns| columns.iter().any(starts_there))
    }

    pub(super) fn of_row(&self, row: Value) -> Value {
        let Some(columns) = &self.0 else { return row };
        let mut kept = Map::new();
        for path in columns.iter() {
            if let Some(value) = at(&row, path) {
                put(&mut kept, path, value.clone());
            }
        }
        Value::Object(kept)
    }
}

fn at<'a>(row: &'a Value, path: &[String]) -> Option<&'a Value> {
    path.iter().try_fold(row, |value, key| value.get(key))
}

fn put(kept: &mut Map<String, Value>, path: &[String], value: Value) {
    match path {
        [] => {}
        [last] => drop(kept.insert(last.clone(), value)),
        [first, rest @ ..] => {
            let inner = kept
                .entry(first.clone())
                .or_insert_with(|| Value::Object(Map::new()));
            if let Value::Object(inner) = inner {
                put(inner, rest, value);
            }
        }
    }
}

/// A sort key. Numbers sort before text, and a missing value counts as 0.
#[derive(Debug, PartialEq)]
pub(super) enum Key {
    Number(f64),
    Text(String),
}

impl Key {
    pub(super) fn of(row: &Value, path: &[String]) -> Self {
        match at(row, path) {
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

/// The positions, sorted by their keys. Those with equal keys keep their order.
pub(super) fn sorted(mut keyed: Vec<(Key, usize)>, is_reversed: bool) -> Vec<usize> {
    keyed.sort_by(|(one, _), (other, _)| {
        if is_reversed {
            other.compare(one)
        } else {
            one.compare(other)
        }
    });
    keyed.into_iter().map(|(_, at)| at).collect()
}

/// Responds with `items`, in the given order unless the query sorts them. The name filter applies
/// to `name`.
pub(super) async fn answer<T>(
    call: &Call,
    items: Vec<T>,
    name: impl Fn(&T) -> &str,
    row: impl Fn(&T) -> Value,
) -> Handled {
    answer_sorted(
        call,
        items.len(),
        &|at| name(&items[at]),
        &|_, _| None,
        &|at, _| Row::Value(row(&items[at])),
    )
    .await
}

/// Responds with `total` rows, like [`answer`]. `key` returns common sort keys without building the
/// row.
pub(super) async fn answer_sorted(
    call: &Call,
    total: usize,
    name: Names<'_, '_>,
    key: &dyn Fn(usize, &[String]) -> Option<Key>,
    row: Render<'_>,
) -> Handled {
    let page = page(call)?;
    let mut items = Vec::from_iter(0..total);
    if page.is_some() {
        items = search(call, items, name).await?;
    }
    let is_reversed = call.is_set("sort_reverse");
    match call.query("sort").filter(|sort| !sort.is_empty()) {
        None if is_reversed => items.reverse(),
        None => {}
        Some(sort) => {
            let path: Vec<String> = sort.split('.').map(str::to_owned).collect();
            let column = Columns(Some([path.clone()].into()));
            let mut keyed = Vec::with_capacity(items.len());
            let mut slice = Slice::new();
            for item in items {
                slice.pause().await;
                let key = key(item, &path)
                    .unwrap_or_else(|| Key::of(&row(item, &column).into_value(), &path));
                keyed.push((key, item));
            }
            items = sorted(keyed, is_reversed);
        }
    }
    let columns = Columns::of(call);
    let Some(Page { number, size }) = page else {
        return Ok(Response::text(
            rows(call, Vec::new(), &items, &columns, row).await,
        ));
    };
    let filtered = items.len();
    let from = (number - 1).saturating_mul(size);
    if number > 1 && from >= filtered {
        let text = format!("Page out of range, page: {number} page size: {size}, len: {filtered}");
        return Err(Response::error(400, "page_out_of_range", text));
    }
    let shown = &items[from.min(filtered)..filtered.min(from.saturating_add(size))];
    let count = shown.len();
    let pages = filtered.div_ceil(size);
    let head = format!(
        r#"{{"filtered_count":{filtered},"item_count":{count},"page":{number},"page_count":{pages},"page_size":{size},"total_count":{total},"items":"#
    );
    let mut text = rows(call, head.into_bytes(), shown, &columns, row).await;
    text.push(b'}');
    Ok(Response::text(text))
}

/// Responds with one object whose last field, `field`, is a list of `items` that may be long.
pub(super) async fn answer_nested<T>(
    call: &Call,
    mut object: Map<String, Value>,
    field: &str,
    items: &[T],
    row: impl Fn(&T) -> Value,
) -> Handled {
    object.insert(field.to_owned(), json!([]));
    let mut object = fields(Columns::of(call).of_row(Value::Object(object)));
    let is_wanted = object.shift_remove(field).is_some();
    let comma = if object.is_empty() { "" } else { "," };
    let mut head = Value::Object(object).to_string();
    if !is_wanted {
        return Ok(Response::text(head));
    }
    // Remove the closing brace.
    head.pop();
    let head = format!(r#"{head}{comma}"{field}":"#);
    let all = Vec::from_iter(0..items.len());
    let mut text = rows(call, head.into_bytes(), &all, &Columns(None), &|at, _| {
        Row::Value(row(&items[at]))
    })
    .await;
    text.push(b'}');
    Ok(Response::text(text))
}

/// Appends the rows to `text` as a JSON array and streams full chunks. Returns the unsent
/// remainder.
async fn rows(
    call: &Call,
    mut text: Vec<u8>,
    items: &[usize],
    columns: &Columns,
    row: Render<'_>,
) -> Vec<u8> {
    text.push(b'[');
    let mut slice = Slice::new();
    for (at, item) in items.iter().enumerate() {
        slice.pause().await;
        if text.len() >= CHUNK_LEN {
            let next = Vec::with_capacity(CHUNK_LEN + CHUNK_LEN / 8);
            call.outlet
                .pass_on(std::mem::replace(&mut text, next))
                .await;
        }
        if at > 0 {
            text.push(b',');
        }
        match row(*item, columns) {
            Row::Json(row) if columns.0.is_none() => text.extend_from_slice(row.as_bytes()),
            row => serde_json::to_writer(&mut text, &columns.of_row(row.into_value()))
                .expect("it writes to memory"),
        }
    }
    text.push(b']');
    text
}

/// The time since a request last yielded to the others. Rows differ too much in size to count them
/// instead.
pub(super) struct Slice(Instant);

impl Slice {
    pub(super) fn new() -> Self {
        Self(Instant::now())
    }

    /// Yields to other requests if [`SLICE`] has passed.
    pub(super) async fn pause(&mut self) {
        if self.0.elapsed() >= SLICE {
            tokio::task::yield_now().await;
            self.0 = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests;
