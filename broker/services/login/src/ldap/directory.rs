//! The operations that logins and permission queries need from an LDAP directory.

use ldap3::{Scope, SearchEntry, ldap_escape};
use warren_config::Secret;
use warren_machines::auth::{DenialReason, Password};

/// Access to the LDAP directory during one login or permission check. [`DenialReason::Refused`] is
/// a server's negative answer to a request, such as that an entry does not exist.
/// [`DenialReason::NoUsableAnswer`] means that the request could not be made.
pub(super) trait Directory: Send {
    /// Sets the credentials with which the following searches run, without binding yet. Searches
    /// fail until credentials are set.
    fn set_bind_credentials(&mut self, account: BindCredentials);

    /// Binds as `account` at once, which checks its password. The following searches use it.
    fn bind(
        &mut self,
        account: BindCredentials,
    ) -> impl Future<Output = Result<(), DenialReason>> + Send;

    /// Returns all entries that the server finds. References to other servers are left out.
    fn search(
        &mut self,
        search: Search<'_>,
    ) -> impl Future<Output = Result<Vec<SearchEntry>, DenialReason>> + Send;

    /// Reads the entry `dn`, with the values of `attribute` if one is given. A missing or hidden
    /// entry is a refusal.
    fn read_entry(
        &mut self,
        dn: &str,
        returned_attribute: Option<&str>,
    ) -> impl Future<Output = Result<SearchEntry, DenialReason>> + Send {
        async move {
            let search = Search {
                base: dn,
                scope: Scope::Base,
                attribute_filter: None,
                returned_attribute,
            };
            let mut entries = self.search(search).await?;
            entries
                .pop()
                .ok_or_else(|| DenialReason::Refused(format!("the entry '{dn}' cannot be read")))
        }
    }
}

/// The name and the password for a simple bind, which is LDAP's login. The default value makes an
/// anonymous bind.
#[derive(Debug, Default)]
pub(super) struct BindCredentials {
    pub(super) name: String,
    pub(super) password: Secret,
}

impl BindCredentials {
    /// Creates the credentials for a bind as the user who logs in. Refuses an empty name or
    /// password, because servers accept such a bind as anonymous (RFC 4513, 5.1). Also refuses a
    /// password with a NUL, because some servers cut the password off there.
    pub(super) fn for_user(name: &str, password: &Password) -> Result<Self, DenialReason> {
        if name.trim().is_empty() {
            return Err(DenialReason::Refused(
                "the name for the bind is empty".into(),
            ));
        }
        match str::from_utf8(&password.0) {
            Ok(text) if !text.is_empty() && !text.contains('\0') => Ok(Self {
                name: name.to_owned(),
                password: Secret::new(text),
            }),
            _ => Err(DenialReason::Refused(
                "the password is empty, has a NUL, or is not UTF-8".into(),
            )),
        }
    }
}

/// The parameters of an LDAP search.
#[derive(Clone, Copy)]
pub(super) struct Search<'a> {
    /// The DN at which the search starts.
    pub(super) base: &'a str,
    pub(super) scope: Scope,
    /// An attribute, and a value that the entries must have for it.
    pub(super) attribute_filter: Option<(&'a str, &'a str)>,
    /// The attribute whose values are returned beside the DNs.
    pub(super) returned_attribute: Option<&'a str>,
}

impl Search<'_> {
    /// The search filter for `attribute_filter`. The value is escaped, so it cannot change the
    /// filter.
    pub(super) fn filter(&self) -> String {
        match self.attribute_filter {
            Some((attribute, value)) => format!("({attribute}={})", ldap_escape(value)),
            None => "(objectClass=*)".into(),
        }
    }
}
