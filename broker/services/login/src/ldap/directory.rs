//! What logins and queries need from a directory.

use ldap3::{Scope, SearchEntry, ldap_escape};
use warren_config::Secret;
use warren_machines::auth::{Denial, Password};

/// The directory during one check. [`Denial::Refused`] is a server's answer to the request, such as
/// that an entry does not exist. [`Denial::Failed`] means that the request could not be made.
pub(super) trait Directory: Send {
    /// Sets who makes the following searches. Without an account, they fail.
    fn act_as(&mut self, account: Account);

    /// The same, and checks the account's password at once.
    fn bind(&mut self, account: Account) -> impl Future<Output = Result<(), Denial>> + Send;

    /// All entries that the server has found. References to other servers are left out.
    fn search(
        &mut self,
        search: Search<'_>,
    ) -> impl Future<Output = Result<Vec<SearchEntry>, Denial>> + Send;

    /// An entry that must exist.
    fn read(
        &mut self,
        dn: &str,
        attribute: Option<&str>,
    ) -> impl Future<Output = Result<SearchEntry, Denial>> + Send {
        async move {
            let mut found = self
                .search(Search {
                    base: dn,
                    scope: Scope::Base,
                    having: None,
                    attribute,
                })
                .await?;
            found
                .pop()
                .ok_or_else(|| Denial::Refused(format!("the entry '{dn}' cannot be read")))
        }
    }
}

/// What a simple bind sends. The default is anonymous.
#[derive(Debug, Default)]
pub(super) struct Account {
    pub(super) name: String,
    pub(super) password: Secret,
}

impl Account {
    /// Servers accept a bind without a name or a password as anonymous (RFC 4513, 5.1), and some
    /// end a password at NUL.
    pub(super) fn user(name: &str, password: &Password) -> Result<Self, Denial> {
        match str::from_utf8(&password.0) {
            _ if name.trim().is_empty() => {
                Err(Denial::Refused("the name for the bind is empty".into()))
            }
            Ok(text) if !text.is_empty() && !text.contains('\0') => Ok(Self {
                name: name.to_owned(),
                password: Secret::new(text),
            }),
            _ => Err(Denial::Refused(
                "the password is empty, has a NUL, or is not UTF-8".into(),
            )),
        }
    }
}

#[derive(Clone, Copy)]
pub(super) struct Search<'a> {
    pub(super) base: &'a str,
    pub(super) scope: Scope,
    /// An attribute, and a value that the entries must have for it.
    pub(super) having: Option<(&'a str, &'a str)>,
    /// What is returned beside the DNs.
    pub(super) attribute: Option<&'a str>,
}

impl Search<'_> {
    pub(super) fn filter(&self) -> String {
        match self.having {
            Some((attribute, value)) => format!("({attribute}={})", ldap_escape(value)),
            None => "(objectClass=*)".into(),
        }
    }
}
