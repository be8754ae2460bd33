//! RabbitMQ's keys for OAuth 2.

use crate::rabbitmq::Machine;

const USED: &str = "auth_backends.1 = oauth2\nauth_oauth2.resource_server_id = mq\nauth_oauth2.issuer = https://a\n";

fn machine(conf: &str, terms: &str) -> Machine {
    let conf: String = conf
        .lines()
        .map(|line| format!("auth_oauth2.{}\n", line.trim()))
        .collect();
    let terms = format!("[{{rabbitmq_auth_backend_oauth2, [{terms}]}}].");
    Machine::with(&[
        ("rabbitmq.conf", &format!("{USED}{conf}")),
        ("advanced.config", &terms),
    ])
}

#[test]
fn both_syntaxes_mean_the_same() {
    let conf = r"scope_prefix = ''
        jwks_url = https://a/keys
        additional_scopes_key = roles
        algorithms.1 = RS256
        preferred_username_claims.2 = sub
        preferred_username_claims.1 = email
        discovery_endpoint_params.appid = a=b
        signing_keys.k\.1 = /k.pem
        scope_aliases.admin = tag:a read:*/a=b
        scope_aliases.1.alias = cn=a,dc=b
        scope_aliases.1.scope = tag:b
        https.peer_verification = verify_none
        https.cacertfile = /ca.pem";
    let terms = r#"{scope_prefix, <<>>}, {extra_scopes_source, <<"roles">>},
        {preferred_username_claims, [<<"email">>, <<"sub">>]}, {discovery_endpoint_params, [{<<"appid">>, <<"a=b">>}]},
        {scope_aliases, #{<<"admin">> => [<<"tag:a">>, "read:*/a=b"], <<"cn=a,dc=b">> => <<"tag:b">>}},
        {key_config, [{jwks_url, <<"https://a/keys">>}, {algorithms, [<<"RS256">>]}, {peer_verification, verify_none},
            {cacertfile, "/ca.pem"}, {signing_keys, #{<<"k.1">> => {pem_file, <<"/k.pem">>}}}]}"#;
    let replaced = "algorithms.2 = HS256\nscope_aliases.old = tag:c\nsigning_keys.old = /old.pem";
    let [ours, theirs] =
        [machine(conf, ""), machine(replaced, terms)].map(|it| it.load(&[]).expect("valid").oauth2);
    assert_eq!(ours, theirs);
    let lists = (
        &ours.preferred_username_claims,
        &ours.discovery_endpoint_params,
        &ours.signing_keys,
    );
    assert_eq!(
        format!("{lists:?}"),
        r#"(["email", "sub"], [("appid", "a=b")], [("k.1", "/k.pem")])"#
    );
    assert_eq!(
        format!("{:?}", ours.scope_aliases),
        r#"[("admin", "tag:a read:*/a%3Db"), ("cn=a,dc=b", "tag:b")]"#
    );
    assert!(ours.prefix().is_empty() && !ours.tls.verify_peer && ours.tls.ca_file.is_some());
}

#[test]
fn keys_in_terms_are_secrets() {
    let keys = r#"<<"a">> => {map, #{<<"k">> => <<"hush">>}}, <<"b">> => {pem, <<"x\n" "y">>}"#;
    let machine = machine(
        "",
        &format!("{{key_config, [{{signing_keys, #{{{keys}}}}}]}}"),
    );
    let config = machine.load(&["--check-config"]).expect("valid");
    assert_eq!(
        config.oauth2.inline_keys.reveal(),
        r#"{"a":{"k":"hush"},"b":"x\ny"}"#
    );
    assert!(!format!("{config:?}{}", machine.printed("--print-config")).contains("hush"));
}

#[test]
fn the_keys_are_harmless_without_the_backend() {
    let conf = "auth_oauth2.resource_servers.1.id = a\nauth_oauth2.issuer = http://a";
    Machine::with(&[("rabbitmq.conf", conf)])
        .load(&[])
        .expect("valid");
}

#[test]
fn what_cannot_be_obeyed_is_refused() {
    for (conf, terms, expected) in [
        (
            "jwks_uri = http://a",
            "",
            "oauth2.jwks_uri = http://a: must be an https",
        ),
        ("algorithms.1 = none", "", "must be some of RS256"),
        (
            "",
            "{key_config, [{algorithms, []}]}",
            "must name an algorithm",
        ),
        (
            "resource_server_id = ''",
            "",
            "oauth2.resource_server_id: must be given",
        ),
        ("issuer = ''", "", "needs this, jwks_uri or signing_keys"),
        ("scope_aliases.1.alias = a", "", "needs both"),
        (
            "https.verify = verify_none\nhttps.peer_verification = verify_peer",
            "",
            "peer_verification is not supported",
        ),
        (
            "resource_servers.1.id = a",
            "",
            "resource_servers.1.id is not supported",
        ),
        (
            "scope_pattern_syntax = regex",
            "",
            "scope_pattern_syntax is not supported",
        ),
        (
            "",
            r#"{key_config, [{signing_keys, #{"a" => {encrypted, "hush"}}}]}"#,
            "signing_keys is not supported",
        ),
    ] {
        let error = machine(conf, terms)
            .load(&[])
            .expect_err(expected)
            .to_string();
        assert!(
            error.contains(expected) && !error.contains("hush"),
            "{error}"
        );
    }
}
