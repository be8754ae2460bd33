//! Codec tests: round trips, truncated input, garbage, and differential tests against another
//! codec.

use super::{Properties, ShortStr, Table, Value};

mod contents;
mod differential;
mod frames;
pub(super) mod generate;
mod methods;
mod outputs;
mod replies;
mod seeds;
mod tables;
