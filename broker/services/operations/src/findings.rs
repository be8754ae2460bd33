//! The results of a diagnosis, as sentences for an operator.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Row, Scope};

/// One result of a queue's diagnosis, or one thing that setting a policy has done.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct FindingRow {
    pub severity: Severity,
    pub finding: String,
    /// What the operator can do about the finding; may be empty.
    pub advice: String,
}

/// How serious a finding is. The most serious sorts first.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Messages are stuck until somebody intervenes.
    Problem,
    /// Messages move slower than they could, publishers are held back, or a setting may not do what
    /// the operator has intended.
    Warning,
    #[default]
    Info,
}

impl FindingRow {
    /// A finding without advice.
    pub(crate) fn new(severity: Severity, finding: impl Into<String>) -> Self {
        Self {
            severity,
            finding: finding.into(),
            advice: String::new(),
        }
    }

    pub(crate) fn problem(finding: impl Into<String>) -> Self {
        Self::new(Severity::Problem, finding)
    }

    pub(crate) fn warning(finding: impl Into<String>) -> Self {
        Self::new(Severity::Warning, finding)
    }

    pub(crate) fn info(finding: impl Into<String>) -> Self {
        Self::new(Severity::Info, finding)
    }

    pub(crate) fn with_advice(mut self, advice: impl Into<String>) -> Self {
        self.advice = advice.into();
        self
    }
}

impl Row for FindingRow {
    fn name(&self) -> &str {
        &self.finding
    }

    /// Findings are about the one object that the request names, so the request's scope protects
    /// them.
    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }
}

/// Formats a number with thousands separators: 1,234,567.
pub(crate) fn with_separators(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (position, digit) in digits.chars().enumerate() {
        if position > 0 && (digits.len() - position).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_thousands_separators() {
        for (number, text) in [
            (0, "0"),
            (999, "999"),
            (1_000, "1,000"),
            (1_234_567, "1,234,567"),
        ] {
            assert_eq!(with_separators(number), text);
        }
    }
}
