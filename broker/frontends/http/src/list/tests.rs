use std::cell::Cell;
use std::net::IpAddr;
use std::rc::Rc;

use futures_util::FutureExt as _;
use serde_json::json;
use warren_api::{Listing, RowSource, Scope};

use super::super::request::parameters;
use super::*;

fn call(query: &str) -> Call {
    let mut call = Call::new(IpAddr::from([127, 0, 0, 1]), hyper::HeaderMap::new());
    call.query = parameters(query);
    call
}

/// Runs a handler to its end. It pauses whenever it has worked for a while, which on a busy machine
/// can be at any row.
fn finish<T>(handler: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.expect("it needs no resources").block_on(handler)
}

/// A row whose name is in its field `name`.
#[derive(Serialize, JsonSchema)]
struct Fruit(Value);

impl warren_api::Row for Fruit {
    fn name(&self) -> &str {
        self.0["name"].as_str().expect("a name")
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }
}

fn ask(query: &str) -> (u16, String) {
    let fruits = vec![
        Fruit(json!({"name": "Apple", "stats": {"len": 3, "rate": 0.5}})),
        Fruit(json!({"name": "banana", "stats": {"len": 10, "rate": 0.5}})),
        Fruit(json!({"name": "cherry"})),
    ];
    let rows = Listing::new(fruits).into_rows();
    let (Ok(answer) | Err(answer)) = finish(paged(&call(query), &rows));
    (
        answer.status,
        String::from_utf8(answer.body.to_vec()).expect("JSON is text"),
    )
}

#[test]
fn lists_are_paginated_sorted_and_filtered() {
    let paged = |filtered, count, page, pages, size, items| {
        format!(
            r#"{{"filtered_count":{filtered},"item_count":{count},"page":{page},"page_count":{pages},"page_size":{size},"total_count":3,"items":{items}}}"#
        )
    };
    let names = |names: &[&str]| {
        let names: Vec<String> = names
            .iter()
            .map(|name| format!(r#"{{"name":"{name}"}}"#))
            .collect();
        format!("[{}]", names.join(","))
    };
    let cases = [
        ("columns=name", names(&["Apple", "banana", "cherry"])),
        (
            "columns=name&name=an",
            names(&["Apple", "banana", "cherry"]),
        ),
        (
            "columns=name&sort=stats.len",
            names(&["cherry", "Apple", "banana"]),
        ),
        (
            "columns=name&sort=stats.len&sort_reverse=true",
            names(&["banana", "Apple", "cherry"]),
        ),
        (
            "columns=name&sort=name&sort_reverse=true",
            names(&["cherry", "banana", "Apple"]),
        ),
        ("columns=name&sort=", names(&["Apple", "banana", "cherry"])),
        (
            "columns=stats.len",
            r#"[{"stats":{"len":3}},{"stats":{"len":10}},{}]"#.to_owned(),
        ),
        (
            "columns=name&page=1",
            paged(3, 3, 1, 1, 100, names(&["Apple", "banana", "cherry"])),
        ),
        (
            "columns=name&page=2&page_size=2",
            paged(3, 1, 2, 2, 2, names(&["cherry"])),
        ),
        (
            "columns=name&page=1&name=AP",
            paged(1, 1, 1, 1, 100, names(&["Apple"])),
        ),
        (
            "columns=name&page=1&name=^[AB]&use_regex=true",
            paged(2, 2, 1, 1, 100, names(&["Apple", "banana"])),
        ),
        (
            "page=1&name=nothing&pagination=false",
            paged(0, 0, 1, 0, 100, names(&[])),
        ),
    ];
    for (query, expected) in cases {
        assert_eq!(ask(query), (200, expected), "{query}");
    }
}

#[test]
fn wrong_pages_and_expressions_are_refused() {
    let cases = [
        (
            "page=0",
            "invalid_pagination_parameters",
            "page number 0, page size undefined",
        ),
        (
            "page=1&page_size=501",
            "invalid_pagination_parameters",
            "page number 1, page size 501",
        ),
        (
            "page=9&page_size=1",
            "page_out_of_range",
            "Page out of range, page: 9 page size: 1, len: 3",
        ),
        ("page=x", "bad_request", "Pagination parameters are invalid"),
        (
            "page=1&use_regex=true&name=(",
            "bad_request",
            "name is no regular expression",
        ),
    ];
    for (query, error, reason) in cases {
        let (status, text) = ask(query);
        assert_eq!(status, 400, "{query}");
        assert!(
            text.starts_with(&format!(r#"{{"error":"{error}""#)) && text.contains(reason),
            "{query}: {text}"
        );
    }
}

/// Two rows of this length, which count how often they are built.
struct Texts {
    len: usize,
    built: Rc<Cell<usize>>,
}

impl RowSource for Texts {
    type Row<'a> = String;

    fn row_count(&self) -> usize {
        2
    }

    fn name(&self, _: usize) -> &str {
        ""
    }

    fn scope(&self, _: usize) -> Scope<'_> {
        Scope::Cluster
    }

    fn row(&self, _: usize, _: &Columns) -> String {
        self.built.set(self.built.get() + 1);
        "x".repeat(self.len)
    }
}

#[test]
fn a_nested_list_is_rendered_row_by_row() {
    let document = json!({"list": [], "name": "q"});
    let built = Rc::new(Cell::new(0));
    let texts = |len| {
        let built = built.clone();
        Listing::new(Texts { len, built }).into_rows()
    };

    for (query, expected) in [
        ("", r#"{"name":"q","list":["x","x"]}"#),
        ("columns=list", r#"{"list":["x","x"]}"#),
        ("columns=name", r#"{"name":"q"}"#),
    ] {
        let answered = finish(document_with_rows(
            &call(query),
            &document,
            "list",
            &texts(1),
        ));
        assert_eq!(answered.body, expected);
    }

    built.set(0);
    let unread = document_with_rows(&call(""), &document, "list", &texts(CHUNK_LEN)).now_or_never();
    assert!(unread.is_none());
    assert_eq!(built.get(), 1);
}
