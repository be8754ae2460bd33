//! An operation as it crosses the cluster port, from the command line or from another node.
//!
//! ```text
//! warrenctl -> node   ["list_queues",{"vhost":"/","columns":["name","messages"]}]
//! node -> warrenctl   {"name":"orders","messages":17}                      one document per row
//!                     ...
//! node -> warrenctl   done, or a failure: the code of its cause, and a text
//! ```

use std::fmt;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::{Cause, Document, Failure, Form, Operation, Removal, Row, Written, json};

/// The name and the fields of an operation.
#[derive(Clone, PartialEq, Eq)]
pub struct Call {
    pub name: String,
    /// None of them is null.
    pub fields: Map<String, Value>,
}

impl Call {
    pub fn of<O: Operation + Serialize>(operation: &O) -> Self {
        let fields = match serde_json::to_value(operation) {
            Ok(Value::Object(fields)) => fields,
            _ => Map::new(),
        };
        Self::new(O::NAME.to_owned(), fields)
    }

    fn new(name: String, mut fields: Map<String, Value>) -> Self {
        // The tool of 0.1.0 sends null for an absent argument.
        fields.retain(|_, value| !value.is_null());
        Self { name, fields }
    }

    pub fn encode(&self) -> String {
        json::write(&(&self.name, &self.fields))
    }

    /// # Errors
    ///
    /// [`Cause::Usage`] if the text is no call.
    pub fn decode(text: &str) -> Result<Self, Failure> {
        let (name, fields) = json::read(text).map_err(not_understood)?;
        Ok(Self::new(name, fields))
    }

    /// The call's fields, for a request with this form.
    pub fn into_fields(mut self, form: &Form) -> Map<String, Value> {
        // The tool of 0.1.0 sends a virtual host with every command.
        if form.field("vhost").is_none() {
            self.fields.remove("vhost");
        }
        self.fields
    }

    /// Reads the request of a call whose name is that of `O`.
    ///
    /// # Errors
    ///
    /// [`Cause::Usage`] if the fields are not those of `O`.
    pub fn read<O: Operation>(self) -> Result<O, Failure> {
        let form = Form::of::<O>();
        form.read(self.into_fields(&form))
            .map_err(|failure| Failure::new(Cause::Usage, format!("{}: {}", O::NAME, failure.text)))
    }

    /// The failure for a call whose name the node does not know.
    pub fn unknown(&self) -> Failure {
        not_understood(&self.name)
    }
}

/// Leaves out the fields, which may hold passwords.
impl fmt::Debug for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Call")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

fn not_understood(reason: impl fmt::Display) -> Failure {
    let text = format!("the node does not understand the call: {reason}");
    Failure::new(Cause::Usage, text)
}

/// A reply that the sender of a [`Call`] can read from the rows of the answer.
pub trait FromRows: Sized {
    /// # Errors
    ///
    /// [`Cause::Failed`] if the rows are not those of this reply.
    fn from_rows(rows: &[String]) -> Result<Self, Failure>;
}

impl FromRows for () {
    fn from_rows(_: &[String]) -> Result<(), Failure> {
        Ok(())
    }
}

/// The cluster port does not tell whether the object is new.
impl FromRows for Written {
    fn from_rows(_: &[String]) -> Result<Self, Failure> {
        Ok(Self::Updated)
    }
}

/// The cluster port does not tell whether the object has existed.
impl FromRows for Removal {
    fn from_rows(_: &[String]) -> Result<Self, Failure> {
        Ok(Self::Removed)
    }
}

impl<D: Document + DeserializeOwned> FromRows for D {
    fn from_rows(rows: &[String]) -> Result<Self, Failure> {
        Option::from_rows(rows)?.ok_or_else(|| unreadable("it is empty"))
    }
}

impl<D: Document + DeserializeOwned> FromRows for Option<D> {
    fn from_rows(rows: &[String]) -> Result<Self, Failure> {
        rows.first().map(|row| read_row(row)).transpose()
    }
}

impl<R: Row + DeserializeOwned> FromRows for Vec<R> {
    fn from_rows(rows: &[String]) -> Result<Self, Failure> {
        rows.iter().map(|row| read_row(row)).collect()
    }
}

/// Reads one row of an answer.
///
/// # Errors
///
/// [`Cause::Failed`] if the row is no `T`.
pub fn read_row<T: DeserializeOwned>(row: &str) -> Result<T, Failure> {
    json::read(row).map_err(unreadable)
}

fn unreadable(reason: impl fmt::Display) -> Failure {
    let text = format!("the node's answer cannot be read: {reason}");
    Failure::new(Cause::Failed, text)
}
