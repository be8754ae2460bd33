//! Listeners, and the actor that drives a client's socket with its protocol and its session.

pub mod connection;
pub mod listener;
pub mod proxy;
