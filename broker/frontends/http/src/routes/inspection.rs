//! LEGACY: say what these routes are about.

use crate::route::Routes;

pub(super) fn add(_routes: &mut Routes) {}
