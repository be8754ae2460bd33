use warren_config::Config;

use crate::rabbitmq::Machine;

/// In `conf`, a `~` stands for the prefix of the keys.
fn load(backends: &str, conf: &str, terms: &str) -> Result<Config, String> {
    let conf = format!(
        "auth_ldap.servers.2 = old\n{}",
        conf.replace('~', "auth_ldap.")
    );
    let terms = format!("[{{rabbitmq_auth_backend_ldap, [{terms}]}}].");
    let given = [
        ("WARREN_AUTH_BACKENDS", backends),
        ("rabbitmq.conf", &conf),
        ("advanced.config", &terms),
    ];
    Machine::with(&given)
        .load(&["--check-config"])
        .map_err(|error| error.to_string())
}

#[test]
fn both_syntaxes_mean_the_same() {
    let query = r#"{for, [{name, <<"a#\"%">>, {'not', {match, "${name}", {string, "^ä\\.${username}"}}}}, % why
        {permission, read, {in_group_nested, "cn=a\\, b", "uniqueMember", one_level}}]}"#;
    let query = (0..8).fold(query.to_owned(), |query, _| format!("{{'or', [{query}]}}"));
    let conf = format!(
        "~servers.10 = c:1\n~servers.2 = ::1\n~servers.1 = a\n~port = 636\n~use_ssl = true\n~connection_pool_size = 3
        ~ssl_options.cacertfile = ca\n~ssl_options.verify = verify_none\n~ssl_options.sni = far\n~timeout = infinity
        ~other_bind.user_dn = cn=b\n~other_bind.password = hush\n~dn_lookup_bind = anon\n~group_lookup_base = o=g
        ~queries.tags = [{{management, {{constant, true}}}}].\n~queries.resource_access = '''\n{query}\n'''"
    );
    let terms = format!(
        r#"{{servers, ["a", "::1", "c:1"]}}, {{port, 636}}, {{use_ssl, true}}, {{pool_size, 3}}, {{log, true}},
        {{ssl_options, [{{cacertfile, "ca"}}, {{verify, verify_none}}, {{server_name_indication, "far"}}]}},
        {{other_bind, {{"cn=b", <<"hush">>}}}}, {{dn_lookup_bind, anon}}, {{group_lookup_base, "o=g"}},
        {{dn_lookup_attribute, none}}, {{tag_queries, [{{management, {{constant, true}}}}]}},
        {{resource_access_query, {query}}}"#
    );
    let both = [
        load("ldap", &conf, ""),
        load("ldap", "~other_bind = anon\n~servers.4 = replaced", &terms),
    ];
    let [one, other] = both.map(|config| {
        let mut ldap = config.expect("it is valid").ldap;
        let parsed = ldap.parse().expect("it was checked");
        assert_eq!(
            parsed
                .servers
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>(),
            ["a:636", "[::1]:636", "c:1"]
        );
        assert_eq!(
            (Ok(parsed.resource_access), parsed.tags.len()),
            (query.parse(), 1)
        );
        (ldap.resource_access_query, ldap.tag_queries) = Default::default();
        ldap
    });
    assert_eq!(one, other);
    assert_eq!(
        (
            one.other_bind_password.reveal(),
            one.pool_size,
            one.tls.verify_peer
        ),
        ("hush", 3, false)
    );
    assert!(!format!("{one:?}").contains("hush"));
}

#[test]
fn mistakes_are_refused_if_the_backend_is_used() {
    for (conf, expected) in [
        ("~servers = none", "needs a server"),
        ("~servers.1 = ldap://a", "ldap.servers"),
        (
            "~use_ssl = true\n~use_starttls = true",
            "cannot be combined",
        ),
        ("~user_dn_pattern = cn=shared", "must contain ${username}"),
        ("~user_bind_pattern = ${vhost}", "ldap.user_bind_pattern"),
        ("~dn_lookup_attribute = uid", "ldap.dn_lookup_base"),
        ("~other_bind.user_dn = cn=b", "ldap.other_bind_password"),
        (
            "~other_bind.password = encrypted:hush",
            "ldap.other_bind_password",
        ),
        ("~queries.vhost_access = ''", "ldap.vhost_access_query"),
        ("~queries.vhost_access = {constant, yes}", "is not a query"),
        (
            "~queries.vhost_access = {constant, true}, {constant, false}",
            "one Erlang term",
        ),
        (
            r#"~queries.vhost_access = {'not', {string, "a"}}"#,
            r#"{string, "a"} is not a query"#,
        ),
        (
            r#"~queries.topic_access = {exists, "${vhots}"}"#,
            "vhots is none of the variables",
        ),
        (
            r#"~queries.topic_access = {match, "a", "("}"#,
            "no regular expression",
        ),
        (
            r#"~queries.topic_access = {in_group, "a", "b)(c"}"#,
            "name of an attribute",
        ),
        (
            r#"~queries.tags = [{a, {'not', {in_group_nested, "a"}}}]"#,
            "ldap.group_lookup_base",
        ),
    ] {
        let error = load("ldap", conf, "").expect_err(conf);
        assert!(
            error.contains(expected) && !error.contains("hush"),
            "{error}"
        );
        load("internal", conf, "").expect(conf);
    }
    let tokens = "auth_oauth2.resource_server_id = mq\nauth_oauth2.issuer = https://far";
    assert!(
        load("oauth2+ldap", tokens, "")
            .expect_err("a token is no password")
            .contains("ldap.other_bind")
    );
    for term in [
        r#"{"cn=b", {encrypted, <<"hush">>}}"#,
        r#"{encrypted, "hush"}"#,
        r#"["cn=b", "hush"]"#,
    ] {
        let error = load("ldap", "", &format!("{{other_bind, {term}}}")).expect_err(term);
        assert!(
            error.contains("auth_ldap.other_bind") && !error.contains("hush"),
            "{error}"
        );
    }
}
