//! LEGACY: the routes that are no operations yet.

#![allow(unused_imports, reason = "legacy")]

use super::routes::LegacyRoute;
use crate::routes;

#[rustfmt::skip]
pub(super) static ROUTES: &[LegacyRoute] = routes! {








};
