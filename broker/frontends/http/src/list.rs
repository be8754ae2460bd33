//! List responses: pagination, sorting, filtering by name and column selection.
//!
//! Rows are rendered one at a time and streamed, so that a long list takes little memory.

use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;
pub(super) use warren_api::listing::sorted;
use warren_api::listing::{NameFilter, Rows};
pub(super) use warren_api::pacing::Slice;
pub(super) use warren_api::{Columns, SortKey as Key};

use super::body::CHUNK_LEN;
use super::request::Call;
use super::response::{Handled, Response};

const PAGE_SIZE: usize = 100;
const PAGE_SIZE_MAX: usize = 500;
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

/// The parameters of a list's query.
#[derive(JsonSchema)]
#[expect(
    dead_code,
    reason = "it describes them for OpenAPI; each is read where it is used"
)]
pub(crate) struct ListQuery {
    /// The number of the page to show, from 1. Without it, the response is the whole list.
    #[schemars(range(min = 1))]
    page: Option<usize>,
    /// The number of rows on a page; 100 by default.
    #[schemars(range(min = 1, max = PAGE_SIZE_MAX))]
    page_size: Option<usize>,
    /// With `page`: keeps only the rows whose name contains this, ignoring case.
    name: Option<String>,
    /// Whether `name` is a regular expression.
    use_regex: Option<bool>,
    /// The field to sort by, such as `message_stats.publish`.
    sort: Option<String>,
    /// Whether the order is reversed.
    sort_reverse: Option<bool>,
    /// The fields to show, such as `name,message_stats.publish`. All others are left out, also
    /// those that the response's schema requires.
    columns: Option<String>,
}

/// The fields of a page that come before its `items`.
#[derive(Serialize, JsonSchema)]
pub(crate) struct PageCounts {
    /// The number of rows that match `name`, on all pages.
    filtered_count: usize,
    /// The number of rows on this page.
    item_count: usize,
    page: usize,
    page_count: usize,
    page_size: usize,
    /// The number of rows, whether or not they match `name`.
    total_count: usize,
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

/// The filter in the parameters `name` and `use_regex`, which applies only to a page.
pub(super) fn name_filter(call: &Call) -> Option<NameFilter> {
    let text = call.query("name").filter(|text| !text.is_empty())?;
    Some(NameFilter {
        text: text.to_owned(),
        is_regex: call.is_set("use_regex"),
    })
}

/// Responds with the rows that the query selects, sorted and paginated as it says.
pub(super) async fn paged(call: &Call, rows: &Rows) -> Handled {
    answer_sorted(
        call,
        rows.len(),
        &|position| rows.name(position),
        &|position, path| rows.sort_key(position, path),
        &|position, columns| Row::Json(rows.json(position, columns)),
    )
    .await
}

/// Responds with all rows, whatever the query says.
pub(super) async fn all(call: &Call, all: &Rows) -> Response {
    let positions = Vec::from_iter(0..all.len());
    let render = |position, columns: &Columns| Row::Json(all.json(position, columns));
    Response::text(rows(call, Vec::new(), &positions, &Columns::ALL, &render).await)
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
    if page.is_some()
        && let Some(filter) = name_filter(call)
    {
        items = filter.select(items, name).await?;
    }
    let is_reversed = call.is_set("sort_reverse");
    match call.query("sort").filter(|sort| !sort.is_empty()) {
        None if is_reversed => items.reverse(),
        None => {}
        Some(sort) => {
            let path: Vec<String> = sort.split('.').map(str::to_owned).collect();
            let column = Columns::only(path.clone());
            let mut keyed = Vec::with_capacity(items.len());
            let mut slice = Slice::begin();
            for item in items {
                slice.pause().await;
                let key = key(item, &path)
                    .unwrap_or_else(|| Key::of(&row(item, &column).into_value(), &path));
                keyed.push((key, item));
            }
            items = sorted(keyed, is_reversed);
        }
    }
    let columns = call.columns();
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
    let mut head = warren_api::json::write(&PageCounts {
        filtered_count: filtered,
        item_count: shown.len(),
        page: number,
        page_count: filtered.div_ceil(size),
        page_size: size,
        total_count: total,
    });
    // The items replace the closing brace.
    head.pop();
    head.push_str(r#","items":"#);
    let mut text = rows(call, head.into_bytes(), shown, &columns, row).await;
    text.push(b'}');
    Ok(Response::text(text))
}

/// Responds with the columns of `document` that the query selects. Its field `field` must be an
/// empty list. That field comes last in the response, with the `nested` rows, which may be many.
pub(super) async fn document_with_rows(
    call: &Call,
    document: &impl serde::Serialize,
    field: &str,
    nested: &Rows,
) -> Response {
    let document = serde_json::to_value(document).unwrap_or_default();
    let Value::Object(mut object) = call.columns().select(document) else {
        unreachable!("a document with a field is an object");
    };
    if object.shift_remove(field).is_none() {
        return Response::text(Value::Object(object).to_string());
    }

    let comma = if object.is_empty() { "" } else { "," };
    let mut head = Value::Object(object).to_string();
    // Remove the closing brace.
    head.pop();
    let head = format!(r#"{head}{comma}"{field}":"#);

    let positions = Vec::from_iter(0..nested.len());
    let render = |position, columns: &Columns| Row::Json(nested.json(position, columns));
    let mut text = rows(call, head.into_bytes(), &positions, &Columns::ALL, &render).await;
    text.push(b'}');
    Response::text(text)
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
    let mut slice = Slice::begin();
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
            Row::Json(row) if columns.is_all() => text.extend_from_slice(row.as_bytes()),
            row => serde_json::to_writer(&mut text, &columns.select(row.into_value()))
                .expect("it writes to memory"),
        }
    }
    text.push(b']');
    text
}

#[cfg(test)]
mod tests;
