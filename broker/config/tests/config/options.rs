use std::{
    collections::BTreeSet,
    ffi::OsString,
    fs, io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use warren_config::listeners::{Listener, named};
use warren_config::options::Opt;
use warren_config::{Config, DEFAULT_FILE, Error, LogFormat, Secret, Value};

use crate::SCHEMA;

const LONG: &str = "0123456789abcdef";

/// Loads a configuration with fake files: `file.toml` holds `file`, and `secret` holds sixteen
/// bytes and a newline.
fn load(file: &str, env: &[(&str, &str)], args: &[&str]) -> Result<Config, Error> {
    let env = env
        .iter()
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    let args = args.iter().map(OsString::from);
    Config::load_with(&SCHEMA, args, env, |path| match path.to_str() {
        Some("file.toml") => Ok(file.to_owned()),
        Some("secret") => Ok(format!("{LONG}\n")),
        _ => Err(io::Error::from(io::ErrorKind::NotFound)),
    })
}

fn from_file(file: &str) -> Result<Config, Error> {
    load(file, &[], &["--config", "file.toml"])
}

#[test]
fn the_default_file_is_read_if_it_exists() {
    let named = [("WARREN_CONFIG".to_owned(), "other.toml".to_owned())];
    let read = |path: &Path| match path.to_str() {
        Some(DEFAULT_FILE) => Ok("node.name = \"usual\"".to_owned()),
        Some("other.toml") => Ok("node.name = \"other\"".to_owned()),
        _ => Err(io::Error::from(io::ErrorKind::NotFound)),
    };
    let name = |env: &[(String, String)]| {
        let config = Config::load_with(&SCHEMA, [], env.iter().cloned(), read).expect("legal");
        config.node.name
    };
    assert_eq!(
        (name(&[]), name(&named)),
        ("usual".to_owned(), "other".to_owned())
    );
    let closed = |_: &Path| Err(io::Error::from(io::ErrorKind::PermissionDenied));
    let error =
        Config::load_with(&SCHEMA, [], [], closed).expect_err("the file exists but cannot be read");
    assert!(error.to_string().contains(DEFAULT_FILE), "{error}");
}

#[test]
fn defaults_apply_without_settings() {
    assert_eq!(
        load("", &[], &[]).expect("defaults are legal"),
        SCHEMA.defaults()
    );
    assert_eq!(
        from_file("").expect("an empty file is legal"),
        SCHEMA.defaults()
    );
}

#[test]
fn the_example_file_documents_every_option_at_its_default() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/warren.toml");
    let text = std::fs::read_to_string(path).expect("deploy/warren.toml is part of the tree");

    let config = from_file(&text).expect("every key in it is known, and every value fits");
    assert_eq!(config, SCHEMA.defaults());

    let mut there = BTreeSet::new();
    for (section, options) in text.parse::<toml::Table>().expect("it is TOML") {
        let options = options.as_table().expect("it has only sections");
        there.extend(options.keys().map(|name| format!("{section}.{name}")));
    }
    let all: BTreeSet<String> = SCHEMA.options().iter().map(Opt::key).collect();
    assert_eq!(there, all);

    let lines: Vec<&str> = text.lines().collect();
    for (i, line) in lines
        .iter()
        .enumerate()
        .filter(|(_, line)| line.contains(" = ") && !line.starts_with('#'))
    {
        let documented =
            i > 0 && (lines[i - 1].starts_with('#') || lines[i - 1].starts_with("default_"));
        // These are explained once, in `[tls]`.
        let documented = documented || line.trim_start_matches("websocket_").starts_with("tls_");
        assert!(documented, "no comment above: {line}");
    }
}

/// A valid, non-default value for each option, written as in an environment variable or a flag.
const OTHERS: &[(&str, &str)] = &[
    ("node.name", "rabbit@a.b"),
    ("node.data_dir", "d"),
    ("node.zone", "eu-west-1a"),
    ("cluster.name", "other"),
    ("cluster.display_name", "Our shop"),
    ("cluster.target_size", "3"),
    ("cluster.listen", "0.0.0.0:1"),
    (
        "cluster.seeds",
        "rabbit@a.b=[::1]:2, c=host-3.example:65535",
    ),
    ("cluster.join", "true"),
    ("cluster.secret", LONG),
    ("cluster.secret_file", "secret"),
    ("cluster.second_secret", LONG),
    ("cluster.second_secret_file", "secret"),
    ("cluster.silence_ms", "200"),
    ("cluster.group_size", "5"),
    ("cluster.group_size_min", "3"),
    ("cluster.reconcile", "false"),
    ("cluster.reconcile_delay_ms", "0"),
    ("cluster.reconcile_moves_max", "1"),
    ("cluster.replace_after_ms", "0"),
    ("cluster.queue_leader_locator", "balanced"),
    ("cluster.skip_metadata_entries", "7,9"),
    ("cluster.queues_max", "1"),
    ("cluster.exchanges_max", "8"),
    ("cluster.vhosts_max", "2"),
    ("amqp.listen", "[::]:5671,localhost:5673"),
    ("amqp.auth_mechanisms", "EXTERNAL"),
    ("amqp.channel_max", "65535"),
    ("amqp.frame_max", "4KiB"),
    ("amqp.heartbeat_s", "0"),
    ("amqp.connections_max", "1"),
    ("amqp.channels_max", "1"),
    ("amqp.consumers_max", "1"),
    ("amqp.sessions_max", "1"),
    ("amqp.links_max", "1"),
    ("amqp.address_v1", "true"),
    ("amqp.default_queue_type", "quorum"),
    ("amqp.default_prefetch", "10"),
    ("amqp.global_prefetch", "false"),
    ("amqp.transaction_messages_max", "1"),
    ("amqp.keepalive", "false"),
    ("amqp.message_size_max", "1024"),
    ("amqp.handshake_timeout_ms", "100"),
    ("amqp.consumer_timeout_ms", "0"),
    ("amqp.publish_timeout_ms", "1000"),
    ("amqp.proxy_protocol", "true"),
    ("tls.listen", "[::]:5671"),
    ("tls.handshake_timeout_ms", "100"),
    ("mqtt.listen", "[::]:1883"),
    ("mqtt.tls_listen", "[::]:8883"),
    ("mqtt.proxy_protocol", "true"),
    ("mqtt.connections_max", "1"),
    ("mqtt.allow_anonymous", "false"),
    ("mqtt.login_timeout_ms", "100"),
    ("mqtt.cert_client_id_from", "common_name"),
    ("mqtt.cert_client_id_san_type", "uri"),
    ("mqtt.cert_client_id_san_index", "1"),
    ("mqtt.vhost", "v"),
    ("mqtt.exchange", "x"),
    ("mqtt.cert_login", "true"),
    ("mqtt.prefetch", "1"),
    ("mqtt.session_expiry_max_s", "1"),
    ("mqtt.keep_alive_max_s", "60"),
    ("mqtt.connect_size_max", "1KiB"),
    ("mqtt.packet_size_max", "1KiB"),
    ("mqtt.topic_alias_max", "0"),
    ("mqtt.disconnect_on_unauthorized", "true"),
    ("mqtt.topics", "plain"),
    ("mqtt.sessions_max", "1"),
    ("mqtt.retained_max", "1"),
    ("mqtt.retained_bytes_max", "1MiB"),
    ("mqtt.user_memory_max", "1MiB"),
    ("mqtt.user_bytes_max", "1MiB"),
    ("mqtt.absent_messages_max", "1"),
    ("mqtt.absent_bytes_max", "1MiB"),
    ("mqtt.absent_keeps_qos0", "true"),
    ("mqtt.websocket_listen", "[::]:15675"),
    ("mqtt.websocket_tls_listen", "[::]:15676"),
    ("mqtt.websocket_path", "/mqtt"),
    ("mqtt.websocket_allow_origins", "https://far"),
    ("mqtt.websocket_proxy_protocol", "true"),
    ("mqtt.websocket_connections_max", "1"),
    ("stomp.listen", "[::]:61613"),
    ("stomp.tls_listen", "[::]:61614"),
    ("stomp.proxy_protocol", "true"),
    ("stomp.connections_max", "1"),
    ("stomp.allow_anonymous", "false"),
    ("stomp.default_user", "u"),
    ("stomp.default_pass", "p"),
    ("stomp.login_timeout_ms", "100"),
    ("stomp.vhost", "v"),
    ("stomp.topic_exchange", "x"),
    ("stomp.keep_slashes", "true"),
    ("stomp.nack_requeue", "false"),
    ("stomp.cert_login", "true"),
    ("stomp.implicit_connect", "true"),
    ("stomp.hide_server_info", "true"),
    ("stomp.connect_size_max", "1KiB"),
    ("stomp.frame_size_max", "1KiB"),
    ("stomp.websocket_binary", "true"),
    ("stomp.websocket_http_login", "true"),
    ("stomp.websocket_listen", "[::]:15674"),
    ("stomp.websocket_tls_listen", "[::]:15673"),
    ("stomp.websocket_path", "/stomp"),
    ("stomp.websocket_allow_origins", "https://far"),
    ("stomp.websocket_proxy_protocol", "true"),
    ("stomp.websocket_connections_max", "1"),
    ("stream.listen", "[::]:5552"),
    ("stream.tls_listen", "[::]:5551"),
    ("stream.advertised_host", "h"),
    ("stream.advertised_port", "1"),
    ("stream.advertised_tls_host", "h"),
    ("stream.advertised_tls_port", "2"),
    ("stream.proxy_protocol", "true"),
    ("stream.connections_max", "1"),
    ("stream.frame_max", "1KiB"),
    ("stream.initial_frame_max", "1KiB"),
    ("stream.heartbeat_s", "1"),
    ("stream.partitions_max", "1"),
    ("stream.sub_entry_bytes_max", "1KiB"),
    ("auth.backends", "http+internal"),
    ("auth.management_backends", "http,oauth2"),
    ("auth.cache_ttl_ms", "1"),
    ("auth.cache_logins", "true"),
    ("auth.outage_grace_ms", "1"),
    ("auth.cache_refusals", "true"),
    ("oauth2.resource_server_id", "mq"),
    ("oauth2.verify_aud", "false"),
    ("oauth2.require_exp", "false"),
    ("oauth2.issuer", "https://far"),
    ("oauth2.verify_issuer", "true"),
    ("oauth2.discovery_endpoint_path", "p"),
    ("oauth2.discovery_endpoint_params", "a=b"),
    ("oauth2.jwks_uri", "https://far"),
    ("oauth2.authorization_endpoint", "https://far"),
    ("oauth2.token_endpoint", "https://far"),
    ("oauth2.end_session_endpoint", "https://far"),
    ("oauth2.timeout_ms", "100"),
    ("oauth2.signing_keys", "k=f"),
    ("oauth2.inline_keys", "{}"),
    ("oauth2.default_key", "k"),
    ("oauth2.algorithms", "RS256"),
    ("oauth2.scope_prefix", "p"),
    ("oauth2.additional_scopes_key", "roles"),
    ("oauth2.scope_aliases", "a=b c"),
    ("oauth2.preferred_username_claims", "email"),
    ("oauth2.tls_server_name", "far"),
    ("oauth2.tls_verify_peer", "false"),
    ("auth_http.method", "post"),
    ("auth_http.user_url", "https://far/user"),
    ("auth_http.vhost_url", "https://far/vhost"),
    ("auth_http.resource_url", "https://far/resource"),
    ("auth_http.topic_url", "https://far/topic"),
    ("auth_http.timeout_ms", "1"),
    ("auth_http.connect_timeout_ms", "1"),
    ("auth_http.requests_max", "1"),
    ("auth_http.disclose_reasons", "true"),
    ("auth_http.tls_server_name", "far"),
    ("auth_http.tls_verify_peer", "false"),
    ("bridge.tls_server_name", "far"),
    ("bridge.tls_verify_peer", "false"),
    ("tls.cert_login_from", "common_name"),
    ("tls.cert_login_san_type", "uri"),
    ("tls.cert_login_san_index", "2"),
    ("management.listen", "[::]:15672"),
    ("management.tls_listen", "[::]:15671"),
    ("management.path_prefix", "/rabbitmq/"),
    ("management.proxy_protocol", "true"),
    ("management.cors_allow_origins", "*"),
    ("management.cors_max_age_s", "1"),
    ("management.headers", "x-frame-options: DENY"),
    ("management.session_timeout_min", "1"),
    ("management.body_size_max", "1MiB"),
    ("management.disable_operator_policy_changes", "true"),
    ("management.disable_replica_operations", "true"),
    ("management.require_auth_for_api_reference", "true"),
    ("management.disable_basic_auth", "true"),
    ("management.oauth_enabled", "true"),
    ("management.oauth_client_id", "console"),
    ("management.oauth_client_secret", "hush"),
    ("management.oauth_scopes", "openid"),
    ("management.oauth_provider_url", "https://far"),
    ("management.oauth_metadata_url", "https://far"),
    ("management.oauth_authorization_endpoint_params", "a=b"),
    ("management.oauth_token_endpoint_params", "a=b"),
    ("management.oauth_disable_basic_auth", "false"),
    ("prometheus.path", "/m"),
    ("prometheus.authentication", "true"),
    ("prometheus.listen", "[::]:15692"),
    ("prometheus.tls_listen", "[::]:15691"),
    ("prometheus.return_per_object_metrics", "true"),
    ("users.default_user", "ä b"),
    ("users.default_pass", "p"),
    ("users.default_vhost", "v"),
    ("users.default_configure", ""),
    ("users.default_write", "^a{1,2}$"),
    ("users.default_read", "b"),
    ("users.default_tags", "management"),
    ("users.password_len_min", "1"),
    ("users.password_pattern", "^p"),
    ("users.password_hashing", "sha512"),
    ("users.loopback_users", "x,y"),
    ("users.anonymous_login_user", ""),
    ("users.anonymous_login_pass", "p"),
    ("ldap.servers", "1"),
    ("ldap.port", "1"),
    ("ldap.use_ssl", "true"),
    ("ldap.use_starttls", "true"),
    ("ldap.timeout_ms", "1"),
    ("ldap.pool_size", "1"),
    ("ldap.idle_timeout_ms", "1"),
    ("ldap.user_dn_pattern", "1"),
    ("ldap.user_bind_pattern", "1"),
    ("ldap.dn_lookup_attribute", "1"),
    ("ldap.dn_lookup_base", "1"),
    ("ldap.dn_lookup_bind", "1"),
    ("ldap.dn_lookup_bind_password", "1"),
    ("ldap.other_bind", "1"),
    ("ldap.other_bind_password", "1"),
    ("ldap.group_lookup_base", "1"),
    ("ldap.vhost_access_query", "1"),
    ("ldap.resource_access_query", "1"),
    ("ldap.topic_access_query", "1"),
    ("ldap.tag_queries", "1"),
    ("ldap.tls_server_name", "far"),
    ("ldap.tls_verify_peer", "false"),
    ("definitions.path", "/etc/warren/definitions.json"),
    ("definitions.skip_if_unchanged", "true"),
    ("defaults.vhost_limits", "a.max_queues=1"),
    ("defaults.operator_policies", "a.max_length=1"),
    ("defaults.users", "a.password=p"),
    ("queues.types", "quorum"),
    ("queues.transient_nonexclusive", "false"),
    ("queues.relaxed_redeclaration", "true"),
    ("interceptors.timestamp", "overwrite"),
    ("interceptors.routing_node", "if-absent"),
    ("interceptors.sent_time", "true"),
    ("events.enabled", "true"),
    ("events.vhost", "audit"),
    ("events.protocol", "amqp_1_0"),
    ("shovel.predeclared", "true"),
    ("limits.unapplied_bytes_max", "1MiB"),
    ("limits.queue_cached_bytes_max", "1MiB"),
    ("limits.client_memory_max", "1GiB"),
    ("limits.idle_replicas_max", "7"),
    ("limits.memory_high_watermark", "2GiB"),
    ("limits.disk_free_limit", "1GB"),
    ("log.filter", "warn,warren_cluster=debug"),
    ("log.format", "json"),
    ("runtime.workers", "3"),
    ("rabbitmq.config_dir", "absent"),
    ("rabbitmq.home", "absent"),
    ("rabbitmq.ignored_keys", "auth_ldap"),
    ("rabbitmq.leave_data_behind", "true"),
];

/// Every option's key with such a value. The TLS options have the same values in all sections.
fn others() -> impl Iterator<Item = (String, &'static str)> {
    SCHEMA.options().iter().map(|option| {
        let listed = OTHERS
            .iter()
            .find(|(key, _)| *key == option.key())
            .map(|(_, text)| *text);
        let text = listed.unwrap_or_else(|| {
            match option
                .name
                .trim_start_matches("websocket_")
                .trim_start_matches("tls_")
            {
                "cert_file" | "key_file" | "key_password" | "ca_file" | "crl_paths" | "ciphers"
                | "dh_file" | "depth" => "1",
                "verify_peer" | "fail_if_no_peer_cert" | "honor_cipher_order" => "true",
                "crl_check" => "peer",
                "versions" => "tlsv1.3",
                _ => panic!("the table lacks {}", option.key()),
            }
        });
        (option.key(), text)
    })
}

fn everything_changed() -> Config {
    let mut config = SCHEMA.defaults();
    for (key, text) in others() {
        let option = SCHEMA
            .options()
            .iter()
            .find(|option| option.key() == key)
            .expect("the table names options");
        let before = config.clone();
        (option.set)(&mut config, &Value::Untyped(text.to_owned())).expect("the value fits");
        assert_ne!(config, before, "{key} sets nothing");
    }
    config
}

#[test]
fn every_option_can_be_given_by_variable_and_by_flag() {
    // Leave out the secrets' files, which cannot be set together with the secrets.
    let secret_files = ["cluster.secret_file", "cluster.second_secret_file"];
    let mut expected = everything_changed();
    expected.cluster.secret_file = None;
    expected.cluster.second_secret_file = None;
    let given: Vec<(String, &str)> = others()
        .filter(|(key, _)| !secret_files.contains(&key.as_str()))
        .map(|(key, text)| (key.replace('.', "_"), text))
        .collect();

    let env = given
        .iter()
        .map(|(key, text)| (format!("WARREN_{}", key.to_uppercase()), (*text).to_owned()));
    let missing = |_: &Path| Err(io::Error::from(io::ErrorKind::NotFound));
    assert_eq!(
        Config::load_with(&SCHEMA, [], env, missing).expect("legal"),
        expected
    );

    let args = given
        .iter()
        .flat_map(|(key, text)| [format!("--{}", key.replace('_', "-")), (*text).to_owned()]);
    assert_eq!(
        Config::load_with(&SCHEMA, args.map(OsString::from), [], missing).expect("legal"),
        expected
    );
}

#[test]
fn flags_override_variables_override_the_file() {
    let file = "[amqp]\nheartbeat_s = 1\nchannel_max = 1\nframe_max = \"8KiB\"\n[users]\ndefault_user = \"filed\"";
    let env = [
        ("WARREN_CONFIG", "file.toml"),
        ("WARREN_AMQP_HEARTBEAT_S", "2"),
        ("WARREN_AMQP_CHANNEL_MAX", "2"),
        ("RABBITMQ_DEFAULT_USER", "borrowed"),
        ("RABBITMQ_DEFAULT_PASS", "borrowed"),
        ("RABBITMQ_DEFAULT_VHOST", "/b"),
        ("RABBITMQ_NODENAME", "rabbit@h"),
        ("WARREN_USERS_DEFAULT_PASS", "ours"),
    ];
    let config = load(file, &env, &["--amqp-heartbeat-s=3"]).expect("legal");
    assert_eq!(
        (
            config.amqp.heartbeat_s,
            config.amqp.channel_max,
            config.amqp.frame_max
        ),
        (3, 2, 8192)
    );
    assert_eq!(config.users.default_user, "borrowed");
    assert_eq!(config.users.default_pass, Secret::new("ours"));
    assert_eq!(config.users.default_vhost, "/b");
    assert_eq!(config.node.name, "rabbit@h");
}

#[test]
fn faults_name_the_place_the_key_and_the_value() {
    let cases = [
        (
            "[amqp]\n\nheartbeat = 60",
            "file.toml:3: there is no option amqp.heartbeat; [amqp] has listen, ",
        ),
        (
            "[amqp]\nheartbeat_s = 99999",
            "file.toml:2: amqp.heartbeat_s = 99999: must be 0 to 65535",
        ),
        (
            "[amqp]\nheartbeat_s = \"60\"",
            "file.toml:2: amqp.heartbeat_s = \"60\": must be a whole number",
        ),
        (
            "[amqp]\nheartbeat_s = 1.5",
            "file.toml:2: amqp.heartbeat_s = 1.5: must be a whole number",
        ),
        (
            "[limits]\nmemory_high_watermark = 1.5",
            "file.toml:2: limits.memory_high_watermark = 1.5: must be a part from 0.0 to 1.0, or a \
             size such as 2GiB",
        ),
        (
            "[limits]\nmemory_high_watermark = 60",
            "file.toml:2: limits.memory_high_watermark = 60: must be a part from 0.0 to 1.0, or a \
             size of 1MB or more",
        ),
        (
            "[amqp]\nlisten = \"h:1\"",
            "file.toml:2: amqp.listen = \"h:1\": must be a list",
        ),
        (
            "[amqp]\nlisten = [\"nowhere\"]",
            "file.toml:2: amqp.listen = [\"nowhere\"]: nowhere is not HOST:PORT",
        ),
        (
            "amqp.listen = [\"h:0\"]",
            "file.toml:1: amqp.listen = [\"h:0\"]: h:0: the port must be 1 to 65535",
        ),
        (
            "[amqp]\nframe_max = \"1KiB\"",
            "file.toml:2: amqp.frame_max = \"1KiB\": must be 4096 to 16777216",
        ),
        (
            "[node]\nname = \"a b\"",
            "file.toml:2: node.name = \"a b\": a name has 1 to 255 letters",
        ),
        (
            "[ampq]\nx = 1",
            "file.toml:1: there is no option [ampq]; the sections are node, cluster, amqp",
        ),
        (
            "name = \"x\"",
            "file.toml:1: there is no option name; the sections are",
        ),
        (
            "[log]\nfilter = \"=[\"",
            "file.toml:2: log.filter = \"=[\": ",
        ),
        (
            "[log]\nformat = \"xml\"",
            "file.toml:2: log.format = \"xml\": must be text or json",
        ),
        (
            "[limits]\nunapplied_bytes_max = \"64KiB\"",
            "file.toml:2: limits.unapplied_bytes_max = \"64KiB\": must not be",
        ),
        (
            "[tls]\nverify_peer = \"true\"",
            "file.toml:2: tls.verify_peer = \"true\": must be true or false",
        ),
        (
            "[tls]\ncert_login_from = \"uid\"",
            "file.toml:2: tls.cert_login_from = \"uid\": must be distinguished_name, common_name \
             or subject_alternative_name",
        ),
        (
            "[tls]\nlisten = [\"h:5671\"]\nkey_file = \"k\"",
            "default: tls.cert_file: must be given with tls.listen",
        ),
        (
            "[tls]\nlisten = [\"h:1\"]\ncert_file = \"c\"\nverify_peer = true",
            "default: tls.ca_file: must be given with tls.verify_peer",
        ),
        (
            "[tls]\nfail_if_no_peer_cert = true",
            "file.toml:2: tls.fail_if_no_peer_cert = true: has no meaning without tls.verify_peer",
        ),
        (
            "[cluster]\ntls_cert_file = \"c\"\ntls_ca_file = \"ca\"",
            "default: cluster.tls_key_file: cluster.tls_cert_file, tls_key_file and tls_ca_file go \
             together",
        ),
        ("[node]\nname = \"a\"\nname = \"b\"", "file.toml:3: "),
        ("[node\n", "file.toml:1: "),
        (
            "[cluster]\nseeds = [\"a\"]",
            "file.toml:2: cluster.seeds = [\"a\"]: a is not NAME=HOST:PORT",
        ),
        (
            "[cluster]\nseeds = [\"a=h:1\"]",
            "file.toml:2: cluster.seeds = [\"a=h:1\"]: must name every node",
        ),
        (
            "[cluster]\njoin = true",
            "cluster.seeds must name a node of the cluster to join",
        ),
        (
            "[cluster]\nseeds = [\"a=h:1\", \"a=h:2\"]",
            "the name a stands twice",
        ),
        (
            "[cluster]\nseeds = [\"a=h:1\", \"b=h:1\"]",
            "the address h:1 stands twice",
        ),
        (
            "[cluster]\nsecret = \"hush\"",
            "file.toml:2: cluster.secret = ***: the secret must have 16 bytes or more",
        ),
        (
            "[cluster]\nseeds = [\"warren=h:1\", \"b=h:2\"]",
            "default: cluster.secret: the secret must have 16 bytes",
        ),
        (
            "[cluster]\nlisten = \"0.0.0.0:7101\"",
            "default: cluster.secret: the secret must have 16 bytes",
        ),
        (
            "[cluster]\nsecret_file = \"gone\"",
            "file.toml:2: cluster.secret_file = \"gone\": cannot be read: ",
        ),
        (
            "[cluster]\nsecret_file = \"secret\"\nsecret = \"hush\"",
            "file.toml:2: cluster.secret_file = \"secret\": cluster.secret is given too",
        ),
    ];
    for (file, expected) in cases {
        let error = from_file(file).expect_err(file);
        assert!(
            error.to_string().contains(expected),
            "{file:?} gives {error}"
        );
        assert!(!error.to_string().contains("hush"), "{error}");
        assert_eq!(error.exit_code(), 78);
    }
}

#[test]
fn faults_of_variables_and_flags_name_them() {
    let variables = [
        (
            "WARREN_AMQP_HEARTBEAT_S",
            "x",
            "WARREN_AMQP_HEARTBEAT_S: amqp.heartbeat_s = x: must be a whole number",
        ),
        (
            "WARREN_AMQP_HEARTBEAT",
            "60",
            "WARREN_AMQP_HEARTBEAT: there is no option of this name; there are WARREN_AMQP_LISTEN",
        ),
        (
            "WARREN_CLUSTER_SECRET",
            "hush",
            "WARREN_CLUSTER_SECRET: cluster.secret = ***: the secret must have",
        ),
        ("WARREN_CONFIG", "gone.toml", "gone.toml: cannot be read: "),
        (
            "RABBITMQ_DEFAULT_USER",
            "",
            "RABBITMQ_DEFAULT_USER: users.default_user: must not be empty",
        ),
    ];
    for (name, value, expected) in variables {
        let error = load("", &[(name, value)], &[]).expect_err(name);
        assert!(error.to_string().contains(expected), "{error}");
        assert_eq!(error.exit_code(), 78);
    }
    let flags: [(&[&str], &str); 4] = [
        (
            &["--amqp-heartbeat-s", "-1"],
            "--amqp-heartbeat-s: amqp.heartbeat_s = -1: must be 0 to 65535",
        ),
        (
            &["--amqp-heartbeat-s=70000"],
            "--amqp-heartbeat-s: amqp.heartbeat_s = 70000: must be 0 to 65535",
        ),
        (&["--heartbeat", "1"], "--heartbeat"),
        (&["--config"], "--config"),
    ];
    for (args, expected) in flags {
        let error = load("", &[], args).expect_err(expected);
        assert!(error.to_string().contains(expected), "{error}");
        assert_eq!(error.exit_code(), 78);
    }
}

#[test]
fn unrelated_variables_are_ignored() {
    let env = [
        ("PATH", "/bin"),
        ("WARREN_CLUSTER_DIR", "/tmp"),
        ("WARREN_AMQP_BASE", "5672"),
        ("WARREN_TEST_AMQP", "h:1"),
        ("WARREN_AMQP_SERVICE_HOST", "10.0.0.1"),
        ("WARREN_AMQP_PORT_5672_TCP_ADDR", "10.0.0.1"),
        ("WARREN_CONFIG", ""),
        ("RABBITMQ_ERLANG_COOKIE", "c"),
    ];
    assert_eq!(load("", &env, &[]).expect("legal"), SCHEMA.defaults());
}

#[test]
fn help_is_one_screen_and_each_flag_is_in_the_help_of_its_section() {
    let help = |arguments: &[&str]| match load("", &[], arguments) {
        Err(error @ Error::Help(_)) => error.to_string(),
        other => panic!("{arguments:?} gives no help: {other:?}"),
    };
    let overview = help(&["--help"]);
    assert!(overview.lines().count() <= 24, "{overview}");
    assert!(overview.lines().all(|line| line.len() <= 80), "{overview}");

    let all = help(&["-h", "all"]);
    for option in SCHEMA.options() {
        let flag = format!("--{} ", option.flag());
        assert!(overview.contains(option.section), "{}", option.section);
        assert!(help(&["--help", option.section]).contains(&flag), "{flag}");
        assert!(all.contains(&flag), "{flag}");
    }
    assert!(!help(&["--help", "node"]).contains("--cluster-listen"));

    let unknown = load("", &[], &["--help", "nodes"]).expect_err("there is no such section");
    assert!(unknown.to_string().contains("no section nodes"));
    assert_eq!(unknown.exit_code(), 78);
    assert!(matches!(load("", &[], &["--version"]), Err(Error::Help(_))));
}

#[test]
fn secrets_do_not_show() {
    let file = format!("[cluster]\nsecret = \"{LONG}\"\n[users]\ndefault_pass = \"hush\"");
    let config = from_file(&file).expect("legal");
    let shown = format!("{config:?}");
    assert!(!shown.contains(LONG) && !shown.contains("hush"), "{shown}");
    assert_eq!(config.cluster.secret.reveal(), LONG);
}

#[test]
fn the_secret_file_is_read_without_its_line_end() {
    let file = "[cluster]\nsecret_file = \"secret\"\nseeds = [\"warren=h:1\", \"b=h:2\"]";
    let config = from_file(file).expect("legal");
    assert_eq!(config.cluster.secret.reveal(), LONG);
    assert_eq!(
        config
            .cluster
            .address_of("b")
            .map(ToString::to_string)
            .as_deref(),
        Some("h:2")
    );
    assert!(config.cluster.address_of("c").is_none());
}

#[test]
fn a_secret_in_a_configuration_file_that_others_can_read_is_refused() {
    let path =
        std::env::temp_dir().join(format!("warren-inline-secret-{}.toml", std::process::id()));
    let load_file = |secret: &str, mode: u32, env: Option<(String, String)>| {
        fs::write(&path, format!("[cluster]\nsecret = \"{secret}\""))
            .expect("the directory can be written");
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).expect("it is ours");
        Config::load(
            &SCHEMA,
            [OsString::from("--config"), path.clone().into_os_string()],
            env,
        )
    };
    let error = load_file(LONG, 0o640, None).expect_err("the group can read it");
    let (error, advice) = (error.to_string(), format!("chmod go= {}", path.display()));
    assert!(error.ends_with(&advice) && !error.contains(LONG), "{error}");
    load_file(LONG, 0o600, None).expect("only the owner can read it");
    load_file("", 0o644, None).expect("it holds no secret");
    let variable = ("WARREN_CLUSTER_SECRET".to_owned(), LONG.to_owned());
    load_file("", 0o644, Some(variable)).expect("the secret is not in the file");
    fs::remove_file(&path).expect("it is ours");
}

#[test]
fn each_listener_has_names_and_settings_of_its_own() {
    let mut config = SCHEMA.defaults();
    config.management.proxy_protocol = true;
    let all = config.listeners();
    for listener in &all {
        assert!(
            listener
                .names
                .iter()
                .all(|name| named(&all, name).map(Listener::name) == Some(listener.name()))
        );
    }
    let those = |has: fn(&&Listener) -> bool| {
        all.iter()
            .filter(has)
            .map(Listener::name)
            .collect::<Vec<_>>()
    };
    assert_eq!(those(|listener| listener.expects_proxy), ["http", "https"]);
    assert_eq!(
        those(|listener| listener.tls.is_some()),
        [
            "amqp/ssl",
            "mqtt/ssl",
            "https/web-mqtt",
            "stomp/ssl",
            "https/web-stomp",
            "stream/ssl",
            "https",
            "https/prometheus"
        ]
    );
}

#[test]
fn values_are_parsed_by_their_type() {
    let config = everything_changed();
    assert_eq!(config.cluster.seeds[0].address.to_string(), "[::1]:2");
    assert_eq!(config.cluster.seeds[0].address.host(), "::1");
    assert_eq!(config.cluster.seeds[1].address.port(), 65535);
    assert_eq!(
        config
            .amqp
            .listen
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>(),
        ["[::]:5671", "localhost:5673"]
    );
    assert_eq!(config.amqp.frame_max, 4096);
    assert_eq!(config.users.loopback_users, ["x", "y"]);
    assert_eq!(config.log.format, LogFormat::Json);
    assert_eq!(config.node.data_dir, PathBuf::from("d"));
}
