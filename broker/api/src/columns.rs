//! The columns of a listing, as one table for the command line and the HTTP API.

use serde_json::{Map, Value};

/// Where a request comes from. RabbitMQ's tools and its HTTP API name and write some fields
/// differently.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Front {
    #[default]
    Tool,
    /// The HTTP API, which the console uses too.
    Http,
}

/// One field of the rows that describe a `T`.
pub struct Column<T> {
    name: &'static str,
    /// The only front that shows the column; `None`: both do.
    only: Option<Front>,
    value: fn(&T) -> Value,
}

pub const fn both<T>(name: &'static str, value: fn(&T) -> Value) -> Column<T> {
    Column {
        name,
        only: None,
        value,
    }
}

pub const fn tool<T>(name: &'static str, value: fn(&T) -> Value) -> Column<T> {
    Column {
        name,
        only: Some(Front::Tool),
        value,
    }
}

pub const fn http<T>(name: &'static str, value: fn(&T) -> Value) -> Column<T> {
    Column {
        name,
        only: Some(Front::Http),
        value,
    }
}

impl Front {
    /// A JSON document as the field of a row. The tools show its text.
    pub fn document(self, document: Value) -> Value {
        if self == Self::Tool {
            document.to_string().into()
        } else {
            document
        }
    }

    fn shown<T>(self, columns: &[Column<T>]) -> impl Iterator<Item = &Column<T>> {
        columns
            .iter()
            .filter(move |column| column.only.is_none_or(|only| only == self))
    }

    /// The names of the columns that this front shows.
    pub fn names<T>(self, columns: &[Column<T>]) -> Vec<String> {
        self.shown(columns)
            .map(|column| column.name.to_owned())
            .collect()
    }

    pub fn row<T>(self, columns: &[Column<T>], object: &T) -> Map<String, Value> {
        self.shown(columns)
            .map(|column| (column.name.to_owned(), (column.value)(object)))
            .collect()
    }
}
