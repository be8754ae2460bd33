//! `x-jms-topic` exchange: every binding has a JMS selector, and matches messages whose headers
//! fulfil it.

use std::sync::Arc;

use imbl::OrdMap;

use super::selector::Selector;
use super::{InvalidBinding, RoutingCost, Target, Targets};
use crate::types::term;
use crate::types::{Table, Value};

/// The binding argument with the selector.
const SELECTOR_ARGUMENT: &str = "rjms_erlang_selector";
/// The typical length in bytes of one term in a selector's text, by which the number of its terms
/// is estimated.
const TYPICAL_SELECTOR_TERM_LEN: usize = 32;
/// Searching this many headers for a name takes as long as one comparison of [`RoutingCost`].
const HEADERS_PER_COMPARISON: usize = 16;

/// All distinct selectors, each with the targets of its bindings.
#[derive(Clone, Debug, Default)]
pub struct JmsTopicMatcher {
    /// The parsed selectors with their targets, keyed by the selector's text.
    selectors: OrdMap<Arc<[u8]>, (Arc<Selector>, Targets)>,
}

/// Checks that the selector in a binding's arguments can be parsed.
pub(super) fn validate_binding(arguments: &Table) -> Result<(), InvalidBinding> {
    let reason = match arguments.get(SELECTOR_ARGUMENT) {
        // As in RabbitMQ, a binding without a selector is allowed but never matches.
        None => return Ok(()),
        Some(Value::LongStr(text)) => match Selector::parse(text) {
            Ok(_) => return Ok(()),
            Err(error) => error.to_string(),
        },
        Some(other) => term::format_as_erlang(other),
    };
    Err(InvalidBinding(format!("invalid JMS selector: {reason}")))
}

impl JmsTopicMatcher {
    pub(super) fn bind(&mut self, arguments: &Table, target: &Target) {
        let Some(Value::LongStr(text)) = arguments.get(SELECTOR_ARGUMENT) else {
            return;
        };
        if let Some((_, targets)) = self.selectors.get_mut(&**text) {
            targets.add(target);
            return;
        }

        // Selectors are checked when a binding is created. One that only a newer build can parse
        // never matches here.
        if let Ok(selector) = Selector::parse(text) {
            let mut targets = Targets::default();
            targets.add(target);
            self.selectors
                .insert(Arc::from(&**text), (Arc::new(selector), targets));
        }
    }

    pub(super) fn unbind(&mut self, arguments: &Table, target: &Target) {
        let Some(Value::LongStr(text)) = arguments.get(SELECTOR_ARGUMENT) else {
            return;
        };
        if let Some((_, targets)) = self.selectors.get_mut(&**text) {
            targets.remove(target);
            if targets.is_empty() {
                self.selectors.remove(&**text);
            }
        }
    }

    /// Appends the targets of the bindings whose selector `headers` fulfil. Stops when `work` is
    /// over its limit.
    pub(super) fn append_matching_targets(
        &self,
        headers: Option<&Table>,
        work: &RoutingCost,
        out: &mut Vec<Target>,
    ) {
        // Count the worst case: each term of a selector searches all of the message's headers.
        let cost_per_term = 1 + headers.map_or(0, Table::len) / HEADERS_PER_COMPARISON;
        for (text, (selector, targets)) in &self.selectors {
            let terms = text.len().div_ceil(TYPICAL_SELECTOR_TERM_LEN);
            if !work.charge_comparisons(terms * cost_per_term) {
                return;
            }
            if selector.matches(headers, work) {
                targets.append_to(out);
            }
        }
    }
}
