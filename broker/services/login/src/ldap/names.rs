//! Fills variables into texts, DNs and regular expressions. A value never becomes syntax, or
//! another variable.

use ldap3::dn_escape;
use warren_config::auth::ldap::{Piece, Template};
use warren_machines::auth::Denial;

/// The variables that one check has, with their values.
pub(super) struct Variables<'a>(pub(super) Vec<(&'static str, &'a str)>);

impl<'a> Variables<'a> {
    pub(super) fn of_user(name: &'a str) -> Self {
        match name.split_once('\\') {
            Some((domain, user))
                if !domain.is_empty() && !user.is_empty() && !user.contains('\\') =>
            {
                Self(vec![
                    ("username", name),
                    ("ad_domain", domain),
                    ("ad_user", user),
                ])
            }
            _ => Self(vec![("username", name)]),
        }
    }

    pub(super) fn get(&self, name: &str) -> Result<&'a str, Denial> {
        let found = self.0.iter().find(|(own, _)| *own == name);
        found
            .map(|(_, value)| *value)
            .ok_or_else(|| Denial::Refused(format!("${{{name}}} has no value here")))
    }

    pub(super) fn text(&self, template: &Template) -> Result<String, Denial> {
        self.fill(template, |_, _, value| value.to_owned())
    }

    pub(super) fn dn(&self, template: &Template) -> Result<String, Denial> {
        let dn = self.fill(template, |_, name, value| {
            if name == "user_dn" {
                value.into()
            } else {
                dn_escape(value).into()
            }
        })?;
        // The empty DN is the server's own entry, which always exists.
        if dn.is_empty() {
            Err(Denial::Refused("the DN is empty".into()))
        } else {
            Ok(dn)
        }
    }

    /// A DN, or a name that has no escapes, such as `DOMAIN\user` or `user@domain`.
    pub(super) fn user(&self, template: &Template) -> Result<String, Denial> {
        if template.example().contains('=') {
            self.dn(template)
        } else {
            self.text(template)
        }
    }

    pub(super) fn expression(&self, template: &Template) -> Result<String, Denial> {
        self.fill(template, |before, _, value| {
            let escape = |c: char| {
                (c.is_ascii() && !c.is_ascii_alphanumeric())
                    .then_some('\\')
                    .into_iter()
                    .chain([c])
            };
            let literal = value.chars().flat_map(escape).collect();
            // Between `\Q` and `\E`, backslashes would stand for themselves.
            let before = before.replace(r"\\", "");
            if before.rfind(r"\Q") > before.rfind(r"\E") {
                format!(r"\E{literal}\Q")
            } else {
                literal
            }
        })
    }

    /// `escape` gets the text so far, a variable's name and its value.
    fn fill(
        &self,
        template: &Template,
        escape: fn(&str, &str, &str) -> String,
    ) -> Result<String, Denial> {
        let mut filled = String::new();
        for piece in &template.0 {
            match piece {
                Piece::Text(text) => filled.push_str(text),
                Piece::Variable(name) => filled.push_str(&escape(&filled, name, self.get(name)?)),
            }
        }
        Ok(filled)
    }
}

/// The user in `DOMAIN\user` or `user@domain`.
pub(super) fn without_domain(name: &str) -> &str {
    name.rsplit('\\')
        .next()
        .and_then(|user| user.split('@').next())
        .unwrap_or(name)
}

/// A DN in a form for comparisons: its attributes and values without escapes, case and outer
/// spaces, each with the separator after it.
pub(super) fn dn_parts(dn: &str) -> Vec<(String, u8)> {
    let digit = |byte: &u8| u8::try_from(char::from(*byte).to_digit(16)?).ok();
    let dn = format!("{dn},");
    let mut parts = Vec::new();
    let mut part = Vec::new();
    let mut rest = dn.as_bytes();
    while let Some(&byte) = rest.split_off_first() {
        let is_value = parts.len() % 2 == 1;
        match (
            byte,
            rest.first()
                .and_then(digit)
                .zip(rest.get(1).and_then(digit)),
        ) {
            (b'\\', Some((high, low))) => {
                part.push(high * 16 + low);
                rest = &rest[2..];
            }
            (b'\\', None) => part.extend(rest.split_off_first()),
            (b'=', _) if is_value => part.push(byte),
            (b'=' | b',' | b'+', _) => {
                parts.push((String::from_utf8_lossy(&part).trim().to_lowercase(), byte));
                part.clear();
            }
            _ => part.push(byte),
        }
    }
    parts
}
