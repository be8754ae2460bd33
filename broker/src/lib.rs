//! A node's operator-facing parts: configuration and start, the admin requests, the HTTP API and the command line.
//!
//! This crate is barely optimized, so that it builds quickly. Code that runs for each message belongs in
//! `warren_runtime`. Generic and async functions are compiled in the crate that calls them, so this crate starts actors
//! and their loops only through plain functions.

pub mod admin;
pub mod boot;
pub mod config;
pub mod ctl;
pub mod joining;
pub mod json;
pub mod log_level;
pub mod log_line;
pub mod management;
pub mod process;
pub mod recovery;
pub mod renewal;
mod stopped;
#[cfg(test)]
mod tidy;
