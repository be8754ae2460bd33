//! What operations answer with.
//!
//! | reply | HTTP | cluster port |
//! |---|---|---|
//! | `()` | 204 | no row |
//! | [`Written`] | 201 or 204 | no row |
//! | [`Removal`] | 204 or 404 | no row |
//! | a [`Document`] | 200 with an object | one row |
//! | `Option` of a [`Document`] | 200, or 404 | one row, or none |
//! | `Vec` of a [`Row`], or a [`Listing`] | 200 with an array, or a page of it | a row for each |

use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::Serialize;

use crate::listing::{Listing, Row, RowSource, Rows};
use crate::{Failure, Scope};

/// The result of an operation. The table of this module lists all kinds.
pub trait Reply: 'static {
    /// Describes the reply for the OpenAPI description.
    fn shape(generator: &mut SchemaGenerator) -> ReplyShape;

    /// Removes the rows that the caller must not see.
    fn retain_rows(&mut self, _is_visible: &dyn Fn(Scope<'_>) -> bool) {}

    /// How many messages the operation has removed, for the audit trail.
    fn messages_removed(&self) -> Option<u64> {
        None
    }

    /// Why the operation has done less than it was asked to, for the audit trail.
    fn shortfall(&self) -> Option<Failure> {
        None
    }

    fn into_answer(self) -> Answer;
}

/// The kind of a [`Reply`], with the schema of its document or of one row.
pub enum ReplyShape {
    Done,
    Written,
    Removal,
    Document(Schema),
    Rows(Schema),
}

/// A [`Reply`] without its type, as the fronts send it.
pub enum Answer {
    Done,
    Created,
    /// The object that was asked for does not exist.
    Absent,
    /// A JSON document.
    Document(String),
    Rows(Rows),
}

/// A reply that is one JSON document.
pub trait Document: Serialize + JsonSchema + 'static {
    /// How many messages the operation has removed, for the audit trail.
    fn messages_removed(&self) -> Option<u64> {
        None
    }

    /// Why the operation has done less than it was asked to, for the audit trail.
    fn shortfall(&self) -> Option<Failure> {
        None
    }
}

/// The reply of an operation that creates an object or replaces it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Written {
    Created,
    Updated,
}

impl Written {
    /// The outcome for an object that has or has not existed before.
    pub fn over(has_existed: bool) -> Self {
        if has_existed {
            Self::Updated
        } else {
            Self::Created
        }
    }
}

/// The reply of an operation that removes an object. As in RabbitMQ, an object that was not there
/// is no error for the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    Removed,
    Absent,
}

impl Removal {
    /// The outcome for an object that has or has not existed before.
    pub fn of(has_existed: bool) -> Self {
        if has_existed {
            Self::Removed
        } else {
            Self::Absent
        }
    }
}

impl Reply for Removal {
    fn shape(_: &mut SchemaGenerator) -> ReplyShape {
        ReplyShape::Removal
    }

    fn shortfall(&self) -> Option<Failure> {
        (*self == Self::Absent).then(Failure::not_found)
    }

    fn into_answer(self) -> Answer {
        match self {
            Self::Removed => Answer::Done,
            Self::Absent => Answer::Absent,
        }
    }
}

impl Reply for () {
    fn shape(_: &mut SchemaGenerator) -> ReplyShape {
        ReplyShape::Done
    }

    fn into_answer(self) -> Answer {
        Answer::Done
    }
}

impl Reply for Written {
    fn shape(_: &mut SchemaGenerator) -> ReplyShape {
        ReplyShape::Written
    }

    fn into_answer(self) -> Answer {
        match self {
            Self::Created => Answer::Created,
            Self::Updated => Answer::Done,
        }
    }
}

impl<D: Document> Reply for D {
    fn shape(generator: &mut SchemaGenerator) -> ReplyShape {
        ReplyShape::Document(generator.subschema_for::<D>())
    }

    fn messages_removed(&self) -> Option<u64> {
        Document::messages_removed(self)
    }

    fn shortfall(&self) -> Option<Failure> {
        Document::shortfall(self)
    }

    fn into_answer(self) -> Answer {
        Answer::Document(crate::json::write(&self))
    }
}

impl<D: Document> Reply for Option<D> {
    fn shape(generator: &mut SchemaGenerator) -> ReplyShape {
        D::shape(generator)
    }

    fn messages_removed(&self) -> Option<u64> {
        Document::messages_removed(self.as_ref()?)
    }

    fn shortfall(&self) -> Option<Failure> {
        match self {
            Some(document) => Document::shortfall(document),
            None => Some(Failure::not_found()),
        }
    }

    fn into_answer(self) -> Answer {
        self.map_or(Answer::Absent, D::into_answer)
    }
}

impl<R: Row> Reply for Vec<R> {
    fn shape(generator: &mut SchemaGenerator) -> ReplyShape {
        ReplyShape::Rows(generator.subschema_for::<R>())
    }

    fn retain_rows(&mut self, is_visible: &dyn Fn(Scope<'_>) -> bool) {
        self.retain(|row| is_visible(row.scope()));
    }

    fn into_answer(self) -> Answer {
        Listing::new(self).into_answer()
    }
}

impl<S: RowSource> Reply for Listing<S> {
    fn shape(generator: &mut SchemaGenerator) -> ReplyShape {
        ReplyShape::Rows(generator.subschema_for::<S::Row<'static>>())
    }

    fn retain_rows(&mut self, is_visible: &dyn Fn(Scope<'_>) -> bool) {
        self.retain(is_visible);
    }

    fn into_answer(self) -> Answer {
        Answer::Rows(self.into_rows())
    }
}
