//! What the tests of several crates share. It is only ever a development dependency.

pub mod cases;
pub mod generate;
pub mod harness;
