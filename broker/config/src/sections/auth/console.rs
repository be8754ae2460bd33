//! The options for the console's sign-in through an OAuth 2 provider.

use warren_machines::auth::BackendKind;

use super::oauth2::is_https;
use crate::error::{Conflict, require};
use crate::options::Spelling::{Same, Switch};
use crate::options::parsers::*;
use crate::options::{Opt, fields, sections};
use crate::sections::Config;
use crate::values::Secret;

/// The parameters that the flow sets itself.
const RESERVED: &str = "client_id client_secret redirect_uri response_type state code code_challenge \
    code_challenge_method code_verifier grant_type refresh_token";

sections! {
    pub struct ConsoleOAuth {
        /// The console's users can sign in through the OAuth 2 provider
        enabled: bool => switch().rabbitmq("management.oauth_enabled", Switch),
        /// The console's name at the provider
        client_id: String => text("NAME").rabbitmq("management.oauth_client_id", Same),
        /// Its secret, unless it is a public client
        client_secret: Secret => text("TEXT").secret().rabbitmq("management.oauth_client_secret", Same),
        /// The scopes that the console asks for, separated by spaces
        scopes: String = "openid profile".into() => non_empty("SCOPES").rabbitmq("management.oauth_scopes", Same),
        /// The provider, if oauth2.issuer names none
        provider_url: Option<String> => optional("URL").rabbitmq("management.oauth_provider_url", Same),
        /// The discovery document for the console; empty: the provider's
        metadata_url: Option<String> => optional("URL").rabbitmq("management.oauth_metadata_url", Same),
        /// Further parameters for the authorization endpoint
        authorization_endpoint_params: Vec<(String, Secret)> => list("NAME=VALUE,...", parameter),
        /// Further parameters for the token endpoint
        token_endpoint_params: Vec<(String, Secret)> => list("NAME=VALUE,...", parameter).secret(),
        /// With a provider, the console shows no form for a password
        disable_basic_auth: bool = true => switch().rabbitmq("management.oauth_disable_basic_auth", Switch),
    }
}

fn parameter(item: &str) -> Result<(String, Secret), String> {
    match item.split_once('=').ok_or("each must be NAME=VALUE")? {
        (name, _) if RESERVED.split(' ').any(|own| own == name) => {
            Err(format!("the node sets {name} itself"))
        }
        ("response_mode", mode) if mode != "query" => Err("response_mode can only be query".into()),
        (name, value) => Ok((name.to_owned(), Secret::new(value))),
    }
}

pub(crate) fn check(
    Config {
        auth,
        management,
        oauth2,
        ..
    }: &Config,
) -> Result<(), Conflict> {
    let console = &management.oauth;
    if !console.enabled {
        return Ok(());
    }
    let chain = if auth.management_backends.is_empty() {
        &auth.backends
    } else {
        &auth.management_backends
    };
    let takes_tokens = chain.iter().any(|pair| pair.authn == BackendKind::OAuth2);
    require(
        takes_tokens,
        "management.oauth_enabled",
        "needs the login backend oauth2",
    )?;
    require(
        !console.client_id.is_empty(),
        "management.oauth_client_id",
        "must be given with oauth_enabled",
    )?;
    let has_endpoints = oauth2.authorization_endpoint.is_some() && oauth2.token_endpoint.is_some();
    let url = console
        .metadata_url
        .as_ref()
        .or(oauth2.issuer.as_ref())
        .or(console.provider_url.as_ref());
    let key = if console.metadata_url.is_some() {
        "management.oauth_metadata_url"
    } else {
        "management.oauth_provider_url"
    };
    require(
        url.map_or(has_endpoints, |url| is_https(url)),
        key,
        "the console needs its provider's https:// URL, here or in oauth2.issuer",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sign_in_that_cannot_work_is_refused_by_its_key() {
        let (mut config, refused) = (Config::default(), |config: &Config| {
            check(config).err().unwrap_or_default().0
        });
        config.management.oauth.enabled = true;
        assert_eq!(refused(&config), "management.oauth_enabled");
        config.auth.management_backends = vec![BackendKind::OAuth2.into()];
        assert_eq!(refused(&config), "management.oauth_client_id");
        config.management.oauth.client_id = "console".into();
        assert_eq!(refused(&config), "management.oauth_provider_url");
        config.management.oauth.provider_url = Some("https://provider".into());
        assert_eq!(refused(&config), "");
        config.management.oauth.metadata_url = Some("http://provider".into());
        assert_eq!(refused(&config), "management.oauth_metadata_url");
        let items = [
            "audience=a=b",
            "code_challenge_method=plain",
            "response_mode=form_post",
            "audience",
        ];
        assert_eq!(
            items.map(|item| parameter(item).is_ok()),
            [true, false, false, false]
        );
    }
}
