//! `list_messages` and `count_messages`. A node answers them in pages, which the tool asks for one
//! after the other, and prints together.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use clap::value_parser;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;
use warren_api::call::{Call, FromRows as _};
use warren_api::{Cause, Failure};
use warren_operations::messages::browse::{
    ListMessages, MessagePage, MessageRow, MessageSelection,
};
use warren_operations::messages::count::{CountMessages, CountPage, CountRow};
use warren_operations::messages::paging::MessageSource;

use crate::arguments::arg;
use crate::command::{Command, Entry, field_names, procedural, table};
use crate::format::{Columns, to_json};
use crate::{Invocation, Procedure};

/// The most rows of `count_messages` with different values. Further values are counted together.
const COUNT_ROWS_MAX: usize = 100_000;
/// The value of the rows in which they are counted.
const OTHER_VALUES: &str = "(other)";

/// The columns of `list_messages`, unless the command line names some.
const LIST_COLUMNS: &[&str] = &[
    "queue",
    "delayed_exchange",
    "number",
    "state",
    "published_at",
    "deliveries",
    "consumer",
    "connection",
    "delivered_at",
    "pending_action",
    "pending_target",
    "due_at",
    "last_death_reason",
    "last_death_queue",
    "routing_key",
    "payload",
];

#[derive(Deserialize, JsonSchema)]
struct ListArguments {
    #[serde(flatten)]
    source: MessageSource,
    limit: u64,
    body_max: u64,
}

/// A scan in progress.
#[derive(Clone, Debug)]
pub struct Scan {
    /// Where the next page is looked for, and with which cursor.
    source: MessageSource,
    found: Found,
    is_at_end: bool,
    scanned: u64,
    total: Option<u64>,
    unanswered: Vec<String>,
}

/// What a scan is for, with its result so far.
#[derive(Clone, Debug)]
enum Found {
    Messages {
        limit: u64,
        body_max: u64,
        rows: Vec<MessageRow>,
    },
    Counts {
        group_by: Option<String>,
        rows: BTreeMap<CountKey, CountRow>,
    },
}

/// What the pages' rows are added up by.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct CountKey {
    delayed_exchange: Option<String>,
    queue: Option<String>,
    value: Option<String>,
}

pub(crate) fn commands() -> Vec<Command> {
    table![
        scanning(
            "list_messages",
            "Lists the messages of a queue, or of the whole virtual host, without changing them",
            list
        )
        .typed(
            "--limit=LIMIT (100)",
            "At most this many messages",
            value_parser!(u64).range(1..)
        )
        .typed(
            "--body-max=BYTES (200)",
            "Shows so much of each body",
            value_parser!(u64)
        )
        .columns_option(LIST_COLUMNS, field_names::<MessageRow>),
        scanning(
            "count_messages",
            "Counts the messages of a queue, or of the whole virtual host, by their states",
            count
        )
        .arg(
            "--group-by=FIELD",
            "Counts each value of this field by itself, such as body.customer"
        ),
    ]
}

/// A command with the arguments of a [`MessageSource`].
fn scanning<A: JsonSchema + 'static>(
    name: &'static str,
    about: &'static str,
    procedure: fn(&A) -> Procedure,
) -> Entry<A, ()> {
    let exchange = arg(
        "DELAYED_EXCHANGE:--exchange=NAME",
        "The scheduled messages of this delayed exchange, in place of a queue's",
    );
    procedural(name, about, procedure)
        .arg("[QUEUE]", "Without it: all queues but streams")
        .args([exchange.conflicts_with("QUEUE")])
        .arg(
            "--where=FILTER",
            "Only the messages that fulfil this SQL condition, such as \"body.order = 4711 AND age \
             > 3600\"",
        )
}

fn list(given: &ListArguments) -> Procedure {
    let found = Found::Messages {
        limit: given.limit,
        body_max: given.body_max,
        rows: Vec::new(),
    };
    Procedure::Scan(Box::new(Scan::new(given.source.clone(), found)))
}

fn count(given: &CountMessages) -> Procedure {
    let found = Found::Counts {
        group_by: given.group_by.clone(),
        rows: BTreeMap::new(),
    };
    Procedure::Scan(Box::new(Scan::new(given.source.clone(), found)))
}

impl Scan {
    fn new(source: MessageSource, found: Found) -> Self {
        Self {
            source,
            found,
            is_at_end: false,
            scanned: 0,
            total: None,
            unanswered: Vec::new(),
        }
    }

    /// The request for the next page; `None` if the scan has reached its end or its limit.
    pub fn next_call(&self) -> Option<Call> {
        if self.is_at_end {
            return None;
        }
        let source = self.source.clone();
        match &self.found {
            Found::Messages {
                limit,
                body_max,
                rows,
            } => {
                let count = limit.saturating_sub(rows.len() as u64);
                let request = ListMessages {
                    selection: MessageSelection {
                        source,
                        ..MessageSelection::default()
                    },
                    count: Some(count),
                    body_max: Some(*body_max),
                };
                (count > 0).then(|| Call::of(&request))
            }
            Found::Counts { group_by, .. } => Some(Call::of(&CountMessages {
                source,
                group_by: group_by.clone(),
            })),
        }
    }

    /// Adds the node's answer to [`Scan::next_call`].
    pub fn add_page(&mut self, answer: &[String]) -> Result<(), Failure> {
        let progress = match &mut self.found {
            Found::Messages { rows, .. } => {
                let page = MessagePage::from_rows(answer)?;
                rows.extend(page.messages);
                page.progress
            }
            Found::Counts { rows, .. } => {
                let page = CountPage::from_rows(answer)?;
                for row in page.counts {
                    add_count(rows, row);
                }
                page.progress
            }
        };

        self.scanned += progress.scanned;
        self.total = self.total.or(progress.total);
        self.unanswered.extend(progress.unanswered);
        self.is_at_end = progress.cursor.is_none();
        self.source.cursor = progress.cursor;
        Ok(())
    }

    /// One line that says how far the scan has come.
    pub fn progress(&self) -> String {
        let scanned = self.scanned;
        let found = match &self.found {
            Found::Messages { rows, .. } => rows.len() as u64,
            Found::Counts { rows, .. } => rows.values().map(|row| row.messages).sum(),
        };
        match self.total {
            Some(total) if !self.is_at_end => {
                format!("Scanned {scanned} of {total} messages, and found {found}.")
            }
            _ => format!("Scanned {scanned} messages, and found {found}."),
        }
    }

    /// What the scan has found, for standard output.
    pub fn output(&self, tool: &Invocation) -> String {
        let style = tool.plan.style;
        let (rows, all_columns, usual_columns) = match &self.found {
            Found::Messages { rows, .. } => {
                let rows: Vec<Value> = rows.iter().map(to_json).collect();
                let columns = &tool.plan.columns;
                if columns.names != LIST_COLUMNS {
                    return style.rows(columns, &rows);
                }
                (rows, field_names::<MessageRow>(), columns.names.clone())
            }
            Found::Counts { rows, .. } => {
                let mut largest_first: Vec<&CountRow> = rows.values().collect();
                largest_first.sort_by_key(|row| Reverse(row.messages));
                let rows = largest_first.iter().map(to_json).collect();
                (rows, field_names::<CountRow>(), field_names::<CountRow>())
            }
        };

        let names = if style.is_json() {
            all_columns
        } else {
            without_empty_columns(usual_columns, &rows)
        };
        let columns = Columns {
            names,
            framed: false,
        };
        style.rows(&columns, &rows)
    }

    /// The lines for standard error that follow the output.
    pub fn notes(&self, tool: &Invocation) -> String {
        let mut notes = String::new();
        if tool.shows_progress() {
            notes = self.progress() + "\n";
        }
        if !self.is_at_end {
            notes += "More messages may match. To see them, raise --limit.\n";
        }
        notes
    }

    /// Fails if the scan has had to leave out queues.
    pub fn check_complete(&self) -> Result<(), Failure> {
        if self.unanswered.is_empty() {
            return Ok(());
        }
        let text = format!(
            "the result is incomplete, because the leaders of these queues did not answer: {}",
            self.unanswered.join(", ")
        );
        Err(Failure::new(Cause::Temporary, text))
    }
}

/// Adds a page's row to that of the same queue and value.
fn add_count(rows: &mut BTreeMap<CountKey, CountRow>, mut row: CountRow) {
    let mut key = CountKey {
        delayed_exchange: row.delayed_exchange.clone(),
        queue: row.queue.clone(),
        value: row.value.clone(),
    };
    if rows.len() >= COUNT_ROWS_MAX && key.value.is_some() && !rows.contains_key(&key) {
        row.value = Some(OTHER_VALUES.to_owned());
        key.value.clone_from(&row.value);
    }
    rows.entry(key)
        .and_modify(|sum| sum.add(&row))
        .or_insert(row);
}

/// Those of the columns in which some row has a value.
fn without_empty_columns(mut names: Vec<String>, rows: &[Value]) -> Vec<String> {
    let has_value = |cell: &Value| !cell.is_null() && *cell != "";
    names.retain(|name| rows.iter().any(|row| has_value(&row[name])));
    names
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::tests::parse;

    /// Runs the command line against these pages. Returns its requests' fields, and all that it
    /// prints.
    fn run(line: &[&str], pages: &[Value]) -> (Vec<Value>, String) {
        let tool = parse(line, &[]).expect("the line means something");
        let Procedure::Scan(mut scan) = tool.procedure().clone() else {
            panic!("{line:?} is no scan");
        };
        let mut requests = Vec::new();
        for page in pages {
            let call = scan.next_call().expect("another page is wanted");
            requests.push(Value::Object(call.fields));
            scan.add_page(&[page.to_string()]).expect("a page");
        }
        assert!(scan.next_call().is_none());

        let mut printed = scan.output(&tool) + &scan.notes(&tool);
        if let Err(failure) = scan.check_complete() {
            printed += &failure.text;
        }
        (requests, printed)
    }

    #[test]
    fn a_list_follows_the_cursor_until_its_limit() {
        let row = |number| json!({"queue": "jobs", "number": number, "payload": "a\nb"});
        let pages = [
            json!({"messages": [row(1)], "scanned": 10, "total": 40, "cursor": "a"}),
            json!({"messages": [], "scanned": 10, "total": 45, "cursor": "b"}),
            json!({"messages": [row(25)], "scanned": 5, "total": 50, "cursor": "c"}),
        ];
        let line = "list_messages jobs --where age>5 --limit 2 --columns number,payload";
        let (requests, printed) = run(&Vec::from_iter(line.split(' ')), &pages);

        assert_eq!(requests[0]["where"], "age>5");
        assert_eq!(requests[0]["cursor"], Value::Null);
        assert_eq!(requests[2]["cursor"], "b");
        assert_eq!(requests[2]["count"], 1);
        assert_eq!(
            printed,
            "number\tpayload\n1\ta\\nb\n25\ta\\nb\nScanned 25 of 40 messages, and found 2.\n\
             More messages may match. To see them, raise --limit.\n"
        );
    }

    #[test]
    fn the_counts_of_all_pages_are_added_up() {
        let row =
            |value, ready| json!({"queue": "q", "value": value, "messages": ready, "ready": ready});
        let pages = [
            json!({"counts": [row("a", 2), row("b", 1)], "cursor": "x", "unanswered": ["down"]}),
            json!({"counts": [row("b", 4)]}),
        ];
        let (_, printed) = run(&["-q", "count_messages", "--group-by", "type"], &pages);
        assert_eq!(
            printed,
            "queue\tvalue\tmessages\tready\tunacked\tdelayed\tscheduled\n\
             q\tb\t5\t5\t0\t0\t0\nq\ta\t2\t2\t0\t0\t0\n\
             the result is incomplete, because the leaders of these queues did not answer: down"
        );
    }

    #[test]
    fn a_queue_and_an_exchange_exclude_each_other() {
        assert!(parse(&["count_messages", "jobs", "--exchange", "later"], &[]).is_err());
    }
}
