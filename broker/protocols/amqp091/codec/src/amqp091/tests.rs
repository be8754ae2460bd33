//! Codec tests: round trips, truncated input, garbage, and differential tests against another
//! codec.

mod contents;
mod differential;
mod frames;
mod methods;
mod outputs;
mod replies;
mod seeds;
mod tables;
