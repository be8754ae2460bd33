//! A quick test that rules out most names before an expression is matched against them.

/// How every name begins that an expression matches, as far as its first characters show. For
/// `^orders.eu-[0-9]+$` that is `orders`, any byte, and `eu`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequiredPrefix {
    /// `None` stands for any byte.
    bytes: Box<[Option<u8>]>,
}

impl RequiredPrefix {
    /// The prefix of a valid expression. It is empty unless the expression begins with `^`.
    ///
    /// State machines count by the result, so it must not change without a new format version.
    pub fn of_expression(expression: &str) -> Self {
        // An alternative need not begin like the first one.
        if expression.contains('|') {
            return Self::default();
        }
        let Some(mut rest) = expression.as_bytes().strip_prefix(b"^") else {
            return Self::default();
        };

        let mut bytes = Vec::new();
        loop {
            match rest {
                [] | [b'$'] => break,
                [b'.', tail @ ..] => {
                    bytes.push(None);
                    rest = tail;
                }
                [b'\\', escaped, tail @ ..] if escaped.is_ascii_punctuation() => {
                    bytes.push(Some(*escaped));
                    rest = tail;
                }
                [byte, tail @ ..] if !br"\^$[](){}?*+".contains(byte) => {
                    bytes.push(Some(*byte));
                    rest = tail;
                }
                _ => {
                    // What follows may make the last byte optional, as `?` does.
                    bytes.pop();
                    break;
                }
            }
        }
        Self {
            bytes: bytes.into(),
        }
    }

    /// Whether `name` lacks the prefix, so that the expression cannot match it.
    #[inline]
    pub fn rules_out(&self, name: &str) -> bool {
        name.len() < self.bytes.len() || self.rules_out_names_beginning_with(name)
    }

    /// Whether the expression cannot match any name that begins with `start`.
    #[inline]
    pub fn rules_out_names_beginning_with(&self, start: &str) -> bool {
        // From the end, because the names of one application tend to begin alike.
        let mut pairs = self.bytes.iter().zip(start.as_bytes()).rev();
        pairs.any(|(required, byte)| required.is_some_and(|required| required != *byte))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::pattern::Pattern;

    #[test]
    fn only_an_anchored_expression_rules_out_names() {
        for (expression, name, is_ruled_out) in [
            ("^orders$", "orders", false),
            ("^orders$", "order", true),
            ("^orders$", "borders", true),
            ("^orders.1$", "orders-1", false),
            (r"^orders\.1$", "orders-1", true),
            ("^orders?$", "order", false),
            ("^orders|jobs", "jobs", false),
            ("orders", "jobs", false),
        ] {
            let prefix = RequiredPrefix::of_expression(expression);
            assert_eq!(prefix.rules_out(name), is_ruled_out, "{expression} {name}");
        }
    }

    proptest! {
        #[test]
        fn a_name_that_matches_is_never_ruled_out(
            expression in r"\^(a|b|é|\.|\\\.|\?|\*|\+|\{0\}|\$|\||\(\?#\)|\(\?i\)|\\Q\\E|\[ab\]){0,5}",
            names in prop::collection::vec("[abAé.\n]{0,4}", 50),
        ) {
            if let Ok(pattern) = Pattern::new(&expression) {
                let prefix = RequiredPrefix::of_expression(&expression);
                for name in names {
                    prop_assert!(!(pattern.matches(&name) && prefix.rules_out(&name)), "{name:?}");
                }
            }
        }
    }
}
