//! Fills variables such as `${username}` into the templates for texts, DNs (LDAP's distinguished
//! names) and regular expressions. A value is escaped so that it is never read as syntax, and it is
//! never expanded as another variable.

use ldap3::dn_escape;
use warren_config::auth::ldap::{Piece, Template};
use warren_machines::auth::DenialReason;

/// The variables of one login or permission check, such as `${username}`, with their values.
pub(super) struct Variables<'a> {
    values: Vec<(&'static str, &'a str)>,
}

/// How a variable's value is escaped when it is filled into a template.
#[derive(Clone, Copy)]
enum Escaping {
    Verbatim,
    Dn,
    Regex,
}

impl<'a> Variables<'a> {
    /// Creates the variable `username`, and for a name like `DOMAIN\user` also `ad_domain` and
    /// `ad_user`.
    pub(super) fn for_user(name: &'a str) -> Self {
        let mut variables = Self {
            values: vec![("username", name)],
        };
        if let Some((domain, user)) = name.split_once('\\')
            && !domain.is_empty()
            && !user.is_empty()
            && !user.contains('\\')
        {
            variables.add("ad_domain", domain);
            variables.add("ad_user", user);
        }
        variables
    }

    pub(super) fn add(&mut self, name: &'static str, value: &'a str) {
        self.values.push((name, value));
    }

    /// Adds the variables that say which permission is asked for on which resource.
    pub(super) fn add_resource(&mut self, kind: &'a str, name: &'a str, permission: &'a str) {
        self.add("resource", kind);
        self.add("name", name);
        self.add("permission", permission);
    }

    /// Returns a variable's value. Fails with a refusal if the variable is not defined for this
    /// login or permission check.
    pub(super) fn get(&self, name: &str) -> Result<&'a str, DenialReason> {
        match self.values.iter().find(|(variable, _)| *variable == name) {
            Some((_, value)) => Ok(value),
            None => Err(DenialReason::Refused(format!(
                "${{{name}}} has no value here"
            ))),
        }
    }

    /// Fills in a template for a plain text. Nothing is escaped.
    pub(super) fn fill_text(&self, template: &Template) -> Result<String, DenialReason> {
        self.fill(template, Escaping::Verbatim)
    }

    /// Fills in a template for a DN. All values are escaped, except that of `user_dn`, which is a
    /// DN already.
    pub(super) fn fill_dn(&self, template: &Template) -> Result<String, DenialReason> {
        let dn = self.fill(template, Escaping::Dn)?;

        // The empty DN is the server's own entry, which always exists.
        if dn.is_empty() {
            return Err(DenialReason::Refused("the DN is empty".into()));
        }
        Ok(dn)
    }

    /// Fills in a template for the name in a bind: a DN, or a name that has no escapes, such as
    /// `DOMAIN\user` or `user@domain`.
    pub(super) fn fill_bind_name(&self, template: &Template) -> Result<String, DenialReason> {
        if template.example().contains('=') {
            self.fill_dn(template)
        } else {
            self.fill_text(template)
        }
    }

    /// Fills in a template for a regular expression, in which each value only matches itself.
    pub(super) fn fill_regex(&self, template: &Template) -> Result<String, DenialReason> {
        self.fill(template, Escaping::Regex)
    }

    fn fill(&self, template: &Template, escaping: Escaping) -> Result<String, DenialReason> {
        let Template(pieces) = template;
        let mut output = String::new();
        for piece in pieces {
            match piece {
                Piece::Text(text) => output.push_str(text),
                Piece::Variable(name) => {
                    let name: &str = name;
                    let value = self.get(name)?;
                    match escaping {
                        Escaping::Verbatim => output.push_str(value),
                        Escaping::Dn if name == "user_dn" => output.push_str(value),
                        Escaping::Dn => output.push_str(&dn_escape(value)),
                        Escaping::Regex => push_regex_literal(&mut output, value),
                    }
                }
            }
        }
        Ok(output)
    }
}

/// Appends `value` to a regular expression, escaped so that it only matches itself.
fn push_regex_literal(regex: &mut String, value: &str) {
    // Between `\Q` and `\E`, backslashes would stand for themselves. So an open quotation is ended
    // before the value, and resumed after it.
    let without_escaped_backslashes = regex.replace(r"\\", "");
    let last_quotation_start = without_escaped_backslashes.rfind(r"\Q");
    let last_quotation_end = without_escaped_backslashes.rfind(r"\E");
    let is_in_quotation = last_quotation_start > last_quotation_end;

    if is_in_quotation {
        regex.push_str(r"\E");
    }
    for c in value.chars() {
        if c.is_ascii() && !c.is_ascii_alphanumeric() {
            regex.push('\\');
        }
        regex.push(c);
    }
    if is_in_quotation {
        regex.push_str(r"\Q");
    }
}

/// Returns `user` for `DOMAIN\user` or `user@domain`, and any other name as it is.
pub(super) fn without_domain(name: &str) -> &str {
    let after_domain = name.rsplit_once('\\').map_or(name, |(_, user)| user);
    match after_domain.split_once('@') {
        Some((user, _domain)) => user,
        None => after_domain,
    }
}

/// An attribute's name or value in a DN, normalized for comparisons.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DnPart {
    /// The name or value in lower case, with its escapes resolved and its outer spaces removed.
    pub(super) text: String,
    /// The `=`, `,` or `+` after the part.
    separator: u8,
}

/// Splits a DN into its attributes' names and values, which alternate. Two spellings of one DN that
/// differ in case, escapes or outer spaces give equal parts.
pub(super) fn split_dn(dn: &str) -> Vec<DnPart> {
    // With a final comma, the last part ends like all others.
    let terminated_dn = format!("{dn},");
    let mut input = terminated_dn.as_bytes();

    let mut parts = Vec::new();
    let mut current_part = Vec::new();
    while let Some(&byte) = input.split_off_first() {
        let is_value = parts.len() % 2 == 1;
        match byte {
            // A backslash is followed by two hexadecimal digits, or by the character itself.
            b'\\' => {
                if let Some(escaped) = leading_hex_byte(input) {
                    current_part.push(escaped);
                    input = &input[2..];
                } else if let Some(&escaped) = input.split_off_first() {
                    current_part.push(escaped);
                }
            }
            b'=' if is_value => current_part.push(byte),
            b'=' | b',' | b'+' => {
                parts.push(DnPart {
                    text: String::from_utf8_lossy(&current_part).trim().to_lowercase(),
                    separator: byte,
                });
                current_part.clear();
            }
            _ => current_part.push(byte),
        }
    }
    parts
}

/// The byte that the first two characters of `input` stand for, if both are hexadecimal digits.
fn leading_hex_byte(input: &[u8]) -> Option<u8> {
    let high = char::from(*input.first()?).to_digit(16)?;
    let low = char::from(*input.get(1)?).to_digit(16)?;
    u8::try_from(high * 16 + low).ok()
}
