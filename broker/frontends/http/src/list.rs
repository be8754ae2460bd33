//! List responses: pagination, sorting, filtering by name and column selection.
//!
//! Rows are rendered one at a time and streamed, so that a long list takes little memory.

use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;
use warren_api::listing::{NameFilter, Rows, sorted};
use warren_api::pacing::Slice;
use warren_api::{Columns, SortKey, json};

use super::body::CHUNK_LEN;
use super::request::Call;
use super::response::{Handled, Response};

const PAGE_SIZE: usize = 100;
const PAGE_SIZE_MAX: usize = 500;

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

/// The page that a query asks for.
#[derive(Debug)]
struct Page {
    /// The first page has the number 1.
    number: usize,
    size: usize,
}

impl Page {
    /// Returns `None` if the query asks for the whole list.
    fn from_query(call: &Call) -> Result<Option<Self>, Response> {
        let given_number = integer_parameter(call, "page")?;
        let given_size = integer_parameter(call, "page_size")?;
        let Some(given_number) = given_number else {
            return Ok(None);
        };

        if let Ok(number @ 1..) = usize::try_from(given_number)
            && let Ok(size @ 1..=PAGE_SIZE_MAX) = given_size.map_or(Ok(PAGE_SIZE), usize::try_from)
        {
            return Ok(Some(Self { number, size }));
        }

        let size = given_size.map_or_else(|| "undefined".to_owned(), |size| size.to_string());
        let text =
            format!("Invalid pagination parameters: page number {given_number}, page size {size}");
        Err(Response::error(400, "invalid_pagination_parameters", text))
    }

    /// This page's part of all `positions`. Only the first page may be empty.
    fn select<'a>(&self, positions: &'a [usize]) -> Result<&'a [usize], Response> {
        let Self { number, size } = *self;
        match positions.chunks(size).nth(number - 1) {
            Some(shown) => Ok(shown),
            None if number == 1 => Ok(&[]),
            None => {
                let len = positions.len();
                let text =
                    format!("Page out of range, page: {number} page size: {size}, len: {len}");
                Err(Response::error(400, "page_out_of_range", text))
            }
        }
    }
}

/// A parameter of the pagination; `None` if it is absent or empty.
fn integer_parameter(call: &Call, key: &str) -> Result<Option<i64>, Response> {
    match call.query(key) {
        None | Some("") => Ok(None),
        Some(text) => match text.parse() {
            Ok(number) => Ok(Some(number)),
            Err(_) => Err(Response::bad_request("Pagination parameters are invalid")),
        },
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
    let page = Page::from_query(call)?;
    let mut positions = Vec::from_iter(0..rows.len());
    if page.is_some()
        && let Some(filter) = name_filter(call)
    {
        positions = filter
            .select(positions, |position| rows.name(position))
            .await?;
    }
    let positions = sort_by_query(call, rows, positions).await;

    let columns = call.columns();
    let Some(page) = page else {
        let text = write_rows(call, Vec::new(), rows, &positions, &columns).await;
        return Ok(Response::text(text));
    };

    let shown = page.select(&positions)?;
    let counts = PageCounts {
        filtered_count: positions.len(),
        item_count: shown.len(),
        page: page.number,
        page_count: positions.len().div_ceil(page.size),
        page_size: page.size,
        total_count: rows.len(),
    };
    let head = open_last_field(json::write(&counts), "items");
    let mut text = write_rows(call, head, rows, shown, &columns).await;
    text.push(b'}');
    Ok(Response::text(text))
}

/// Responds with all rows, whatever the query says.
pub(super) async fn all(call: &Call, rows: &Rows) -> Response {
    let positions = Vec::from_iter(0..rows.len());
    Response::text(write_rows(call, Vec::new(), rows, &positions, &Columns::ALL).await)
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

    let head = open_last_field(json::write(&object), field);
    let positions = Vec::from_iter(0..nested.len());
    let mut text = write_rows(call, head, nested, &positions, &Columns::ALL).await;
    text.push(b'}');
    Response::text(text)
}

/// Orders the positions of rows as the parameters `sort` and `sort_reverse` say.
async fn sort_by_query(call: &Call, rows: &Rows, mut positions: Vec<usize>) -> Vec<usize> {
    let is_reversed = call.is_set("sort_reverse");
    let field = call.query("sort").unwrap_or_default();
    if field.is_empty() {
        if is_reversed {
            positions.reverse();
        }
        return positions;
    }

    let path: Vec<String> = field.split('.').map(str::to_owned).collect();
    let column = Columns::only(path.clone());
    let mut keyed = Vec::with_capacity(positions.len());
    let mut slice = Slice::begin();
    for position in positions {
        slice.pause().await;
        let key = match rows.sort_key(position, &path) {
            Some(key) => key,
            None => SortKey::of(&parse_row(&rows.json(position, &column)), &path),
        };
        keyed.push((key, position));
    }
    sorted(keyed, is_reversed)
}

/// Replaces the closing brace of a JSON object with the name of one more field. The caller appends
/// that field's value, and the brace.
fn open_last_field(mut object: String, field: &str) -> Vec<u8> {
    object.pop();
    if object != "{" {
        object.push(',');
    }
    format!(r#"{object}"{field}":"#).into_bytes()
}

/// Appends the rows at `positions` to `text` as a JSON array, and streams full chunks. Returns the
/// unsent remainder.
async fn write_rows(
    call: &Call,
    mut text: Vec<u8>,
    rows: &Rows,
    positions: &[usize],
    columns: &Columns,
) -> Vec<u8> {
    text.push(b'[');
    let mut slice = Slice::begin();
    for (written, position) in positions.iter().enumerate() {
        slice.pause().await;
        if text.len() >= CHUNK_LEN {
            let next = Vec::with_capacity(CHUNK_LEN + CHUNK_LEN / 8);
            call.outlet
                .pass_on(std::mem::replace(&mut text, next))
                .await;
        }

        if written > 0 {
            text.push(b',');
        }
        if columns.is_all() {
            rows.append_json(&mut text, *position, columns);
        } else {
            let row = parse_row(&rows.json(*position, columns));
            json::append(&mut text, &columns.select(row));
        }
    }
    text.push(b']');
    text
}

fn parse_row(row: &str) -> Value {
    json::read(row).unwrap_or_default()
}

#[cfg(test)]
mod tests;
