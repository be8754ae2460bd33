//! How LDAP servers compare names.

use unicode_normalization::UnicodeNormalization as _;
use unicode_normalization::char::is_combining_mark;

/// Whether an LDAP directory may treat the two names as equal. Servers ignore case, some spaces,
/// compatibility forms and invisible characters (RFC 4518), and Active Directory also ignores
/// accents.
pub fn is_same_ldap_name(one: &str, other: &str) -> bool {
    let is_plain = |name: &str| name.bytes().all(|byte| byte.is_ascii_graphic());
    if is_plain(one) && is_plain(other) {
        one.eq_ignore_ascii_case(other)
    } else {
        normalized_chars(one).eq(normalized_chars(other))
    }
}

/// The characters of a name that an LDAP directory compares: decomposed, in one case, and without
/// spaces, accents and invisible characters.
fn normalized_chars(name: &str) -> impl Iterator<Item = char> {
    let is_significant =
        |c: &char| c.is_ascii_graphic() || (c.is_alphanumeric() && !is_combining_mark(*c));
    name.nfkd()
        .flat_map(char::to_lowercase)
        .flat_map(char::to_uppercase)
        .filter(is_significant)
}
