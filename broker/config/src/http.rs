//! What the HTTP API permits, beyond its users' tags.

/// The options of `[management]` that apply to each request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpRules {
    /// The origins whose pages may call the API. `*` is any, but without the credentials that a browser has stored.
    pub cors_allow_origins: Vec<String>,
    /// How long a browser may cache the answer to a preflight request.
    pub cors_max_age_s: u32,
    /// The name and the value of headers that every response gets.
    pub headers: Vec<(String, String)>,
    /// The longest life of the console's tokens.
    pub session_timeout_min: i64,
    pub body_size_max: usize,
    pub disable_operator_policy_changes: bool,
    pub disable_replica_operations: bool,
    pub require_auth_for_api_reference: bool,
}

impl Default for HttpRules {
    fn default() -> Self {
        Self {
            cors_allow_origins: Vec::new(),
            cors_max_age_s: 1_800,
            headers: Vec::new(),
            session_timeout_min: 480,
            body_size_max: 20_000_000,
            disable_operator_policy_changes: false,
            disable_replica_operations: false,
            require_auth_for_api_reference: false,
        }
    }
}

/// Parses `NAME: VALUE`.
pub(super) fn header(line: &str) -> Result<(String, String), String> {
    let is_valid = |(name, value): &(&str, &str)| {
        let is_name = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
        is_name && !value.contains(char::is_control)
    };
    let (name, value) = line.split_once(':').filter(is_valid).ok_or("each must be NAME: VALUE")?;
    Ok((name.to_owned(), value.trim().to_owned()))
}
