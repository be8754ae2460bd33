//! What a client can do, whatever its protocol: log in, declare, publish, consume.

pub mod internal;
pub mod logins;
pub mod passwords;
pub mod session;
