//! Each case is a set of files and variables, and the `warren.toml` that they amount to.

use std::ffi::OsString;
use std::fs;
use std::path::Path;

use tempfile::TempDir;

use warren_config::{Config, Error};

use crate::SCHEMA;

/// A directory that is both `/etc/rabbitmq` and the home.
pub(super) struct Machine {
    dir: TempDir,
    env: Vec<(String, String)>,
}

impl Machine {
    /// Each name is that of a variable if it is in capitals, and else that of a file.
    pub(super) fn with(given: &[(&str, &str)]) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let top = dir.path().display().to_string();
        let mut env = vec![
            ("WARREN_RABBITMQ_CONFIG_DIR".to_owned(), top.clone()),
            ("WARREN_RABBITMQ_HOME".to_owned(), top.clone()),
        ];
        for (name, text) in given {
            let text = text.replace("TOP", &top);
            if name.starts_with(|c: char| c.is_ascii_uppercase()) {
                env.push(((*name).to_owned(), text));
            } else {
                let path = dir.path().join(name);
                fs::create_dir_all(path.parent().expect("it is in a directory"))
                    .expect("a directory");
                fs::write(path, text).expect("a file");
            }
        }
        Self { dir, env }
    }

    pub(super) fn load(&self, args: &[&str]) -> Result<Config, Error> {
        let no_file = |_: &Path| Err(std::io::ErrorKind::NotFound.into());
        Config::load_with(
            &SCHEMA,
            args.iter().map(OsString::from),
            self.env.clone(),
            no_file,
        )
    }

    /// What `--print-config` prints, or its error, without the directory's name.
    pub(super) fn printed(&self, flag: &str) -> String {
        let text = self
            .load(&[flag])
            .expect_err("it prints instead")
            .to_string();
        text.replace(&format!("{}/", self.dir.path().display()), "")
    }
}

/// Checks that each line of `expected` is the start of a printed line, in that order.
#[track_caller]
fn check(given: &[(&str, &str)], expected: &str) {
    let printed = Machine::with(given).printed("--print-config=with-secrets");
    let mut lines = printed.lines();
    for wanted in expected.lines().map(str::trim) {
        assert!(
            lines.any(|line| line.starts_with(wanted)),
            "no {wanted} in:\n{printed}"
        );
    }
}

#[test]
fn defaults_and_interceptors_mean_the_same_in_both_syntaxes() {
    let conf = "default_limits.vhosts.1.pattern = ^a{1,2}
        default_limits.vhosts.1.max_queues = 3
        default_policies.operator.p.expires = 1h30m
        default_policies.operator.p.max_length_bytes = 1KB
        default_policies.operator.mirror.vhost_pattern = a
        default_policies.operator.mirror.classic_queues.ha_mode = all
        default_users.u.password = hush=
        default_users.u.tags = a, b
        default_user_tags.administrator = false
        message_interceptors.incoming.set_header_timestamp.overwrite = true
        message_interceptors.incoming.set_header_routing_node.overwrite = false
        message_interceptors.outgoing.timestamp.enabled = true
        deprecated_features.permit.global_qos = false
        queue_types.stream.enabled = false
        tcp_listen_options.keepalive = false";
    let terms = r#"[{rabbit, [
        {default_limits, [{vhosts, [{<<"1">>, [{<<"pattern">>, "^a{1,2}"}, {<<"max_queues">>, 3}]}]}]},
        {default_policies, [{operator, [{<<"p">>, [{<<"expires">>, 5400000}, {<<"max_length_bytes">>, 1024}]}]}]},
        {default_users, [{<<"u">>, [{<<"password">>, <<"hush=">>}, {<<"tags">>, [a, b]}]}]},
        {default_user_tags, []},
        {message_interceptors, [
            {rabbit_msg_interceptor_timestamp, #{incoming => true, overwrite => true, outgoing => true}},
            {rabbit_msg_interceptor_routing_node, #{overwrite => false}}]},
        {permit_deprecated_features, #{global_qos => false}},
        {stream_queues_enabled, false},
        {tcp_listen_options, [{keepalive, false}]}]}]."#;
    let expected = r#"global_prefetch = false
        keepalive = false
        default_tags = []
        vhost_limits = ["1.vhost_pattern=^a{1,2}", "1.max_queues=3"]
        operator_policies = ["p.expires=5400000", "p.max_length_bytes=1024"]
        users = ["u.password=hush=", "u.tags=a,
        types = ["classic", "quorum"]
        timestamp = "overwrite"
        routing_node = "if-absent"
        sent_time = true"#;
    for file in [("rabbitmq.conf", conf), ("advanced.config", terms)] {
        check(&[file], expected);
        assert!(
            !Machine::with(&[file])
                .printed("--print-config")
                .contains("hush")
        );
        let weak = Machine::with(&[file]).printed("--users-password-len-min=6");
        assert!(
            weak.contains("u: minimum required password length is 6") && !weak.contains("hush"),
            "{weak}"
        );
    }
}

#[test]
fn the_settings_of_amqp_1_0_have_two_spellings() {
    let conf = "deprecated_features.permit.amqp_address_v1 = true\nsession_max_per_connection = 200\nlink_max_per_session = 9";
    let terms = "[{rabbit, [{permit_deprecated_features, #{amqp_address_v1 => true}},
        {session_max_per_connection, 200}, {link_max_per_session, 9}]}].";
    for file in [("rabbitmq.conf", conf), ("advanced.config", terms)] {
        let amqp = Machine::with(&[file]).load(&[]).expect("valid").amqp;
        assert_eq!(
            (amqp.address_v1, amqp.sessions_max, amqp.links_max),
            (true, 200, 9)
        );
    }
}

#[test]
fn zones_and_reconciliation_have_two_spellings() {
    let conf = "node_tags.az = west
        quorum_queue.member_placement_tag = az
        quorum_queue.continuous_membership_reconciliation.enabled = false
        quorum_queue.continuous_membership_reconciliation.target_group_size = 5";
    let terms = r#"[{rabbit, [{node_tags, [{<<"az">>, <<"west">>}]}, {quorum_queue_member_placement_tag, <<"az">>},
        {quorum_membership_reconciliation_enabled, false}, {quorum_membership_reconciliation_target_group_size, 5}]}]."#;
    for file in [("rabbitmq.conf", conf), ("advanced.config", terms)] {
        let config = Machine::with(&[file]).load(&[]).expect("valid");
        assert_eq!(
            (
                &*config.node.zone,
                config.cluster.reconcile,
                config.cluster.group_size_min
            ),
            ("west", false, 5)
        );
    }
}

#[test]
fn without_settings_a_node_has_the_defaults_of_rabbitmq() {
    let machine = Machine::with(&[]);
    let config = machine.load(&[]).expect("valid");
    let host = warren_host::process::host_name();
    let name = format!("rabbit@{}", host.split('.').next().unwrap_or_default());
    assert_eq!(
        config.node.data_dir,
        machine.dir.path().join("mnesia").join(&name).join("warren")
    );
    assert_eq!(config.node.name, name);
    assert!(config.amqp.listen[0].is_unspecified() && config.management.listen[0].is_unspecified());
    assert_eq!(config.cluster.listen.to_string(), "0.0.0.0:25672");
    assert_eq!(config.users.loopback_users, ["guest"]);
    assert_eq!(config.rabbitmq.found.notes, []);
    let tool = Config::for_tool(&SCHEMA, None, machine.env, |_| {
        Err(std::io::ErrorKind::NotFound.into())
    });
    assert_eq!(
        tool.expect("valid").cluster.secret,
        config.cluster.secret,
        "the node has made a cookie"
    );
    let other = Machine::with(&[]).load(&[]).expect("valid");
    assert_ne!(other.cluster.secret, config.cluster.secret);
}

#[test]
fn later_files_and_variables_win() {
    check(
        &[
            (
                "rabbitmq.conf",
                "\u{feff}heartbeat = 1\r\n\
                 channel_max=0 # all\n\
                 default_user = a\n\
                 default_pass = 'x#y'",
            ),
            (
                "conf.d/20-b.conf",
                "heartbeat = 3\ndefault_vhost = $(SHOP)-1",
            ),
            (
                "conf.d/10-a.conf",
                "heartbeat = 2\nframe_max = 8192\nmax_message_size = 1MiB",
            ),
            ("conf.d/30-c.conf.old", "heartbeat = 4"),
            ("advanced.config", "[{rabbit, [{frame_max, 9000}]}]."),
            ("SHOP", "shop"),
            ("RABBITMQ_DEFAULT_USER", "b"),
            ("RABBITMQ_DEFAULT_PASS", ""),
            ("WARREN_AMQP_MESSAGE_SIZE_MAX", "2MiB"),
        ],
        r#"channel_max = 65535  # rabbitmq.conf:2
           frame_max = 9000  # advanced.config:1
           heartbeat_s = 3  # conf.d/20-b.conf:1
           message_size_max = "2MiB"  # WARREN_AMQP_MESSAGE_SIZE_MAX
           default_user = "b"  # RABBITMQ_DEFAULT_USER
           default_pass = "x#y"
           default_vhost = "shop-1""#,
    );
}

#[test]
fn erlang_terms_and_flags_have_the_same_keys() {
    let terms = r#"% 100% "old"
        [{rabbit, [
            {loopback_users, []},
            {tcp_listeners, [{"127.0.0.1", 5673}, {"::1", 5673}]},
            {default_pass, <<"50%">>},
            {vm_memory_high_watermark, {absolute, "1GiB"}},
            {cluster_nodes, {['rabbit@a', 'rabbit@b'], disc}},
            {log, [{console, [
                {level, warning}]}]}]},
         {rabbitmq_management, [{listener, [{port, 8080}]}]},
         {kernel, [{inetrc, #{a => 1}}]}]."#;
    let flags = r#"+S 2:2 -rabbit heartbeat 7 disk_free_limit 1000 -rabbitmq_management load_definitions "/d e.json""#;
    check(
        &[
            ("rabbitmq.config", terms),
            ("RABBITMQ_NODENAME", "rabbit@b"),
            ("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", flags),
        ],
        r#"# RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS: +S has no effect
           # rabbitmq.config:11: kernel.inetrc.a has no effect
           seeds = ["rabbit@a=a:25672", "rabbit@b=b:25672"]  # rabbitmq.config:7
           listen = ["127.0.0.1:5673", "[::1]:5673"]  # rabbitmq.config:4
           heartbeat_s = 7
           listen = ["0.0.0.0:8080"]
           default_pass = "50%"
           loopback_users = []
           path = "/d e.json"
           memory_high_watermark = 1073741824
           disk_free_limit = 1000
           filter = "warn"  # rabbitmq.config:9"#,
    );
}

#[test]
fn tls_replaces_the_plain_port_of_the_http_api() {
    let conf =
        "listeners.tcp = none\nlisteners.ssl.1 = 10.0.0.1:5671\nssl_options.certfile = c\nssl_options.keyfile = k
        ssl_options.verify = verify_peer\nmanagement.ssl.port = 443\nmanagement.ssl.certfile = other
        auth_mechanisms.1 = EXTERNAL";
    check(
        &[("named.conf", conf), ("RABBITMQ_CONFIG_FILE", "TOP/named")],
        r#"listen = []
           auth_mechanisms = ["EXTERNAL"]
           listen = ["10.0.0.1:5671"]
           cert_file = "c"
           verify_peer = true
           listen = []
           tls_listen = ["0.0.0.0:443"]
           tls_cert_file = "other""#,
    );
}

#[test]
fn tls_settings_are_read_in_all_their_forms() {
    let conf = "ssl_options.versions.1 = tlsv1.2\nssl_options.versions.2 = tlsv1.1\nssl_options.password = 1234
        management.listener.ssl_opts.depth = 2\namqp_client.ssl_options.sni = none\namqp_client.ssl_options = none";
    let advanced = r#"[{rabbit, [{ssl_options, [{versions, ['tlsv1.3', sslv3]}, {crl_check, true},
        {crl_cache, {ssl_crl_hash_dir, {internal, [{dir, "lists"}]}}},
        {ciphers, [{any,aes_256_gcm,aead,sha384}, {rsa,aes_128_cbc,sha}, "A:B"]}]}]},
        {rabbitmq_prometheus, [{ssl_config, [{ssl_opts, [{certfile, "p"}]}]}]}]."#;
    check(
        &[("rabbitmq.conf", conf), ("advanced.config", advanced)],
        r#"key_password = "1234"
           crl_check = "chain"
           crl_paths = ["lists"]
           versions = ["tlsv1.3"]
           ciphers = ["TLS_AES_256_GCM_SHA384", "TLS_RSA_WITH_AES_128_CBC_SHA", "A", "B"]
           tls_depth = 2
           tls_listen = ["0.0.0.0:15691"]
           tls_cert_file = "p"
           tls_server_name = "disable""#,
    );
    let advanced = r#"[{rabbit, [{ssl_options, [{certfile, "c"}, {verify, verify_peer}]}]}]."#;
    let given = [
        ("rabbitmq.conf", "ssl_options.fail_if_no_peer_cert = false"),
        ("advanced.config", advanced),
    ];
    check(&given, "fail_if_no_peer_cert = true");
}

#[test]
fn variables_that_the_official_image_refuses_are_honoured() {
    check(
        &[
            ("password", "hush\n"),
            ("RABBITMQ_DEFAULT_PASS_FILE", "TOP/password"),
            ("RABBITMQ_SSL_CERTFILE", "c"),
            ("RABBITMQ_SSL_CACERTFILE", "a"),
            ("RABBITMQ_VM_MEMORY_HIGH_WATERMARK", "50%"),
            ("RABBITMQ_NODE_IP_ADDRESS", "10.0.0.1"),
            ("RABBITMQ_NODE_PORT", "5673"),
            ("RABBITMQ_USERNAME", "app"),
            ("RABBITMQ_PORT", "tcp://10.0.0.2:5672"),
            ("RABBITMQ_SERVICE_HOST", "10.0.0.2"),
        ],
        r#"# these variables have no effect: RABBITMQ_USERNAME
           listen = ["10.0.0.1:5673"]
           cert_file = "c"
           fail_if_no_peer_cert = true
           default_pass = "hush"
           memory_high_watermark = "0.5""#,
    );
}

#[test]
fn the_log_variable_may_have_more_than_a_level() {
    check(
        &[("RABBITMQ_LOG", "connection=debug,warning,+color")],
        r#"# RABBITMQ_LOG: connection=debug has no effect
           # RABBITMQ_LOG: +color has no effect
           filter = "warn""#,
    );
}

#[test]
fn pods_join_the_first_one() {
    let pod = |name| {
        let conf = (
            "rabbitmq.conf",
            "cluster_formation.peer_discovery_backend = rabbit_peer_discovery_k8s",
        );
        Machine::with(&[conf, ("RABBITMQ_NODENAME", name)])
            .load(&[])
            .expect("valid")
            .cluster
    };
    let (first, later) = (
        pod("rabbit@my-mq-0.nodes.a-1"),
        pod("rabbit@my-mq-12.nodes.a-1"),
    );
    assert!(!first.join && first.seeds.is_empty() && later.join);
    assert_eq!(later.seeds[0].name, "rabbit@my-mq-0.nodes.a-1");
    assert_eq!(
        later.seeds[0].address.to_string(),
        "my-mq-0.nodes.a-1:25672"
    );
}

#[test]
fn a_cookie_means_the_same_wherever_it_is_given() {
    let secret = |given| {
        Machine::with(&[given])
            .load(&[])
            .expect("valid")
            .cluster
            .secret
    };
    let expected = secret(("RABBITMQ_ERLANG_COOKIE", "clover"));
    assert_eq!(secret((".erlang.cookie", "clover\n")), expected);
    assert_eq!(
        secret(("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", "-setcookie clover")),
        expected
    );
    assert_eq!(
        secret(("rabbitmq-env.conf", "ERLANG_COOKIE=clover # ours")),
        expected
    );
    assert_ne!(secret(("RABBITMQ_ERLANG_COOKIE", "grass")), expected);
}

#[test]
fn a_lone_node_keeps_the_name_of_its_data() {
    let name = |given: &[_]| Machine::with(given).load(&[]).expect("valid").node.name;
    assert_eq!(
        name(&[
            ("rabbitmq-env.conf", "NODENAME=${A}@$B"),
            ("A", "a"),
            ("B", "b")
        ]),
        "a@b"
    );
    let old = ("mnesia/rabbit@old/warren/incarnation", "1");
    assert_eq!(name(&[old]), "rabbit@old");
    assert_eq!(name(&[old, ("RABBITMQ_NODENAME", "hare@new")]), "hare@new");
    assert_eq!(
        name(&[old, ("mnesia/rabbit@other/warren/incarnation", "1")]),
        name(&[])
    );
    let peer = (
        "rabbitmq.conf",
        "cluster_formation.classic_config.nodes.1 = rabbit@peer",
    );
    assert_eq!(name(&[old, peer]), name(&[]));
    check(
        &[old, ("RABBITMQ_NODENAME", "hare@new")],
        "# hare@new starts empty, although mnesia has the data of rabbit@old",
    );
}

#[test]
fn login_backends_keep_their_order_and_their_pairs() {
    let cached = "auth_backends.1.authn = cache\nauth_backends.1.authz = internal\nauth_cache.cached_backend = http";
    let terms = "[{rabbit, [{auth_backends, [{internal, [rabbit_auth_backend_http]}, rabbit_auth_backend_cache]}]},
        {rabbitmq_auth_backend_cache, [{cached_backend, {http, internal}}]}].";
    for (conf, advanced, expected) in [
        (
            "auth_backends.2 = internal\nauth_backends.1 = http",
            "[].",
            r#"backends = ["http", "internal"]"#,
        ),
        (
            "auth_backends.1 = internal\nauth_backends.1.authz = http",
            "[].",
            r#"backends = ["internal+http"]"#,
        ),
        (cached, "[].", r#"backends = ["http+internal"]"#),
        (
            "auth_backends.3 = internal",
            terms,
            r#"backends = ["internal+http", "http+internal"]"#,
        ),
        (
            "http_dispatch.auth_backends.1 = http",
            "[].",
            r#"management_backends = ["http"]"#,
        ),
        (
            "auth_backends.1.authn = http\nauth_backends.1.auhtz = internal",
            "[].",
            "# rabbitmq.conf:2: auth_backends.1.auhtz is not",
        ),
    ] {
        check(
            &[("rabbitmq.conf", conf), ("advanced.config", advanced)],
            expected,
        );
    }
}

#[test]
fn unsupported_settings_are_reported_and_grant_no_access() {
    check(
        &[
            (
                "rabbitmq.conf",
                "auth_backends.1 = amqp\n\
                 tracing.directory = /\n\
                 loopback_users = none\n\
                 frame_max = 1GB",
            ),
            (
                "enabled_plugins",
                "[rabbitmq_management, rabbitmq_aws]. % rabbitmq_stream",
            ),
            ("mnesia/rabbit@old/msg_stores/x", ""),
        ],
        r#"# mnesia/rabbit@old has data of RabbitMQ
           # rabbitmq.conf:4: frame_max is 16777216
           # enabled_plugins: Warren has no plugin rabbitmq_aws
           # rabbitmq.conf:2: tracing.directory has no effect. Warren does not have this protocol
           # rabbitmq.conf:1: auth_backends.1 is not supported. Warren cannot obey it
           loopback_users = ["guest"]"#,
    );
}

#[test]
fn mqtt_and_stomp_listen_if_their_plugins_are_enabled() {
    let ports = |plugins: &str, conf: &str| {
        let config =
            Machine::with(&[("enabled_plugins", plugins), ("rabbitmq.conf", conf)]).load(&[]);
        let listeners = config.map_err(|error| error.to_string())?.listeners();
        let own = listeners.iter().filter(|listener| {
            matches!(
                listener.serves,
                warren_config::listeners::Serves::Protocol(_)
            )
        });
        Ok::<Vec<u16>, String>(
            own.flat_map(|listener| &listener.addresses)
                .map(|address| address.port())
                .collect(),
        )
    };
    let secured = "mqtt.listeners.tcp = none\nmqtt.listeners.ssl.1 = 8883\nssl_options.certfile = a\n\
                   web_mqtt.tcp.listener = none\nweb_mqtt.ssl.certfile = b";
    for (plugins, conf, expected) in [
        (
            "[].",
            "mqtt.listeners.tcp.1 = 1\nmqtt.subscription_ttl = 1",
            vec![],
        ),
        ("[rabbitmq_mqtt].", "web_mqtt.tcp.port = 2", vec![1883]),
        ("[rabbitmq_web_mqtt].", "", vec![1883, 15675]),
        (
            "[rabbitmq_web_mqtt].",
            "mqtt.listeners.tcp.1 = 1\nweb_mqtt.tcp.port = 2",
            vec![1, 2],
        ),
        ("[rabbitmq_web_mqtt].", secured, vec![8883, 15676]),
        (
            "[rabbitmq_mqtt].",
            "[{rabbitmq_mqtt, [{tcp_listeners, []}]}].",
            vec![],
        ),
        ("[rabbitmq_stomp].", "", vec![61613]),
        (
            "[rabbitmq_web_stomp].",
            "web_stomp.ssl.certfile = b",
            vec![61613, 15674, 15673],
        ),
        (
            "[rabbitmq_web_stomp].",
            "stomp.listeners.tcp.1 = 1\nweb_stomp.port = 2",
            vec![1, 2],
        ),
        (
            "[rabbitmq_stomp].",
            "[{rabbitmq_stomp, [{tcp_listeners, []}]}].",
            vec![],
        ),
    ] {
        assert_eq!(ports(plugins, conf), Ok(expected), "{plugins} {conf}");
    }
    let refused = ports("[rabbitmq_mqtt].", "mqtt.subscription_ttl = 1");
    assert!(refused.is_err_and(|error| error.contains("mqtt.subscription_ttl is not supported")));
}

#[test]
fn a_restriction_that_is_not_obeyed_stops_the_node_until_it_is_listed() {
    let conf = |text| ("rabbitmq.conf", text);
    for (given, key) in [
        (
            conf("auth_backends.1 = internal\nauth_backends.1 = amqp"),
            "auth_backends.1",
        ),
        (
            conf("[{rabbit, [{auth_backends, [{internal, [internal, ip_range]}]}]}]."),
            "auth_backends",
        ),
        (
            conf("[{rabbit, [{ssl_options, [{verify_fun, {own, check}}]}]}]."),
            "ssl_options.verify_fun",
        ),
        (
            conf("[{rabbitmq_shovel, [{shovels, [{one, [{ack_mode, no_ack}]}]}]}]."),
            "shovel.shovels",
        ),
        (
            conf("ssl_options.crl_sources.1 = http"),
            "ssl_options.crl_sources",
        ),
        (conf("auth_new.secret = hush"), "auth_new"),
        (conf("management.cors.deny = hush"), "management.cors.deny"),
        (conf("prometheus.token = hush"), "prometheus.token"),
        (
            conf("management.oauth_response_type = token"),
            "management.oauth_response_type",
        ),
        (
            conf("cluster_formation.peer_discovery_backend = consul"),
            "cluster_formation.peer_discovery_backend",
        ),
        (conf("max_message_size = 100"), "max_message_size"),
        (conf("vhost_max = 0"), "vhost_max"),
        (
            conf(
                "auth_ldap.ssl_options.psk_identity = encrypted:hush\n\
                 auth_backends.1 = ldap\n\
                 auth_ldap.servers.1 = a",
            ),
            "auth_ldap",
        ),
        (conf("amqp1_0.default_user = none"), "amqp1_0.default_user"),
        (
            conf("[{rabbit, [{local_random_exchange_enabled, false}]}]."),
            "exchange_types",
        ),
        (
            conf("[{rabbit, [{default_pass, <<1, 2>>}]}]."),
            "default_pass",
        ),
        (
            (
                "rabbitmq-env.conf",
                "SERVER_START_ARGS=\"-pa x \\\n -proto_dist inet_tls\"",
            ),
            "proto_dist",
        ),
        (("rabbitmq-env.conf", ". /etc/hush"), "shell_code"),
        (
            ("rabbitmq-env.conf", "[ -f a ] && DEFAULT_PASS=hush"),
            "shell_code",
        ),
        (("RABBITMQ_SERVER_START_ARGS", "-config other"), "config"),
        (
            (
                "RABBITMQ_ENABLED_PLUGINS",
                "rabbitmq_shovel,rabbitmq_trust_store",
            ),
            "rabbitmq_trust_store",
        ),
        (
            ("enabled_plugins", "[rabbitmq_trust_store]."),
            "rabbitmq_trust_store",
        ),
        (
            (
                "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS",
                "-proto_dist inet_tls",
            ),
            "proto_dist",
        ),
    ] {
        let machine = Machine::with(&[given]);
        let error = machine
            .load(&["--rabbitmq-ignored-keys=auth,other"])
            .expect_err(key);
        assert!(
            matches!(&error, Error::Refused(text) if text.contains(key) && !text.contains("hush")),
            "{error}"
        );
        let notes = machine
            .load(&["--rabbitmq-ignored-keys", key])
            .expect(key)
            .rabbitmq
            .found
            .notes;
        assert!(
            notes.iter().any(|note| note.to_string().contains(key)),
            "{notes:?}"
        );
    }
}

#[test]
fn a_check_names_each_key_and_changes_nothing() {
    let conf = "heartbeat = 5\nhipe_compile = true\ncluster_formation.classic_config.nodes.1 = rabbit@peer";
    let machine = Machine::with(&[("rabbitmq.conf", conf)]);
    let report = machine
        .load(&["--check-config"])
        .expect("valid")
        .rabbitmq
        .found
        .report
        .expect("a report");
    assert!(
        report.contains(":1: heartbeat is obeyed")
            && report.contains(":2: hipe_compile has no effect"),
        "{report}"
    );
    assert_eq!(
        (
            report.lines().count(),
            fs::read_dir(&machine.dir).expect("a directory").count()
        ),
        (3, 1)
    );
}

#[test]
fn a_key_without_effect_is_not_called_obeyed() {
    let machine = Machine::with(&[(
        "rabbitmq.conf",
        "heartbeat = 5\ncredential_validator.min_length = 9",
    )]);
    let config = machine
        .load(&["--check-config", "--amqp-heartbeat-s=6"])
        .expect("valid");
    let report = config.rabbitmq.found.report.expect("a report");
    assert!(
        report.contains("overridden by --amqp-heartbeat-s") && !report.contains("obeyed"),
        "{report}"
    );
}

#[test]
fn a_file_may_refer_to_other_files_and_keys() {
    check(
        &[
            ("all/any", "heartbeat = 2"),
            ("RABBITMQ_CONFIG_FILES", "TOP/all"),
        ],
        "heartbeat_s = 2",
    );
    check(
        &[
            (
                "rabbitmq.conf",
                "heartbeat = 1\ninclude more/*.x # all\ninclude missing\ndefault_user = 'a' # it's",
            ),
            (
                "more/1.x",
                "heartbeat = 2\ndefault_pass = $(<password)\ndefault_vhost = $( default_user )-1",
            ),
            ("more/password", "hush\n"),
            ("prod-1.cfg", "default_permissions.read = '''\n^#\n'''"),
            ("test-1.conf", "heartbeat = 3"),
            ("RABBITMQ_CONFIG_FILES", "TOP/prod-*"),
        ],
        r#"# missing:1: include has no effect
           heartbeat_s = 2
           default_user = "a"
           default_pass = "hush"
           default_vhost = "a-1"
           default_read = "^#""#,
    );
}

#[test]
fn variables_are_assigned_as_by_a_shell() {
    let script = r#"ulimit -n 9 # it's enough
        IP=127.0.0.1; export NODE_IP_ADDRESS=$IP NODE_PORT="${PORT:-5673}"
        DEFAULT_PASS='a$b #c'
        SERVER_START_ARGS="+K true
            -kernel inet_dist_use_interface {127,0,0,1}"
        SERVER_START_ARGS="$SERVER_START_ARGS -rabbit default_vhost <<\"v\">>"
        NAME=$(cat name)
        DEFAULT_USER=a$NAME"#;
    check(
        &[("rabbitmq-env.conf", script), (".erlang.cookie", "clover")],
        r#"# rabbitmq-env.conf:8: DEFAULT_USER needs a shell
           listen = "127.0.0.1:25672"
           listen = ["127.0.0.1:5673"]
           default_pass = "a$b #c"
           default_vhost = "v""#,
    );
}

#[test]
fn harmless_terms_do_not_stop_the_node() {
    let terms = r#"[{kernel, [{inet_default_connect_options, [{raw, 6, 18, <<5000:64/native>>}]}]},
        {rabbit, [{consumer_timeout, 60_000}, {default_permissions, [<<"c">>, <<"w">>, <<"r">>]},
            {auth_backends, [{rabbit_auth_backend_internal, rabbit_auth_backend_internal}]}]},
        {rabbitmq_management, [{management_db_cache_multiplier, 5}, {hide_http_allow_header, false}]}]."#;
    let conf = "default_permissions.read = overridden\ntracing.password = encrypted:x";
    Machine::with(&[("advanced.config", terms), ("rabbitmq.conf", conf)])
        .load(&[])
        .expect("valid");
}

#[test]
fn a_variable_that_names_a_file_is_enough() {
    let mut machine = Machine::with(&[
        ("own.conf", "heartbeat = 5"),
        ("RABBITMQ_CONFIG_FILE", "TOP/own"),
    ]);
    machine
        .env
        .retain(|(name, _)| name != "WARREN_RABBITMQ_CONFIG_DIR");
    let printed = machine.printed("--print-config");
    assert!(printed.contains("heartbeat_s = 5"), "{printed}");
}

#[test]
fn a_node_does_not_start_beside_data_that_rabbitmq_has_used_last() {
    let theirs = "mnesia/rabbit@old/msg_stores";
    let machine = Machine::with(&[(theirs, "")]);
    let is_refused = || matches!(machine.load(&[]), Err(Error::Refused(text)) if text.contains("export_definitions"));
    assert!(is_refused());
    assert!(
        Machine::with(&[("mnesia/rabbit@old/schema.DAT", "")])
            .load(&[])
            .is_err()
    );
    let ours = machine
        .load(&["--rabbitmq-leave-data-behind=true"])
        .expect("valid")
        .node
        .data_dir;
    fs::create_dir_all(&ours).expect("a directory");
    for (path, s, expected) in [
        (theirs.into(), 1, true),
        (ours.join("incarnation"), 2, false),
        (theirs.into(), 3, true),
    ] {
        let time = std::time::UNIX_EPOCH + std::time::Duration::from_secs(s);
        fs::File::create(machine.dir.path().join(path))
            .and_then(|file| file.set_modified(time))
            .expect("a file");
        assert_eq!(is_refused(), expected, "{s}");
    }
}

#[test]
fn values_are_read_as_leniently_as_by_rabbitmq() {
    let conf =
        "queue_master_locator = min-masters\nauth_mechanisms.1 = PLAIN\nauth_mechanisms.2 = OWN
        management.path_prefix = mq/\nloopback_users.shop = shop\nloopback_users.a\\.b = true
        disk_free_limit.relative = 1.0\ndisk_free_limit.absolute = \"1kB\"";
    let config = Machine::with(&[("rabbitmq.conf", conf)])
        .load(&[])
        .expect("valid");
    assert_eq!(
        (
            config.management.path_prefix.as_str(),
            config.limits.disk_free_limit
        ),
        ("/mq", 1_000)
    );
    assert_eq!(
        (
            config.users.loopback_users,
            config.amqp.auth_mechanisms.len()
        ),
        (vec!["a.b".to_owned()], 1)
    );
}

#[test]
fn only_settings_that_match_warrens_behaviour_are_not_reported() {
    let conf =
        "log.console = true\ndefault_user_tags.administrator = true\nlog.console.use_colors = true";
    let config = Machine::with(&[("rabbitmq.conf", conf)])
        .load(&[])
        .expect("valid");
    let notes = config.rabbitmq.found.notes;
    assert!(
        matches!(&notes[..], [warren_config::Note::Warning(text)] if text.contains("use_colors")),
        "{notes:?}"
    );
}

#[test]
fn access_restrictions_of_rabbitmq_are_kept() {
    let open = ("conf.d/10-defaults.conf", "loopback_users.guest = false");
    let terms = |text| ("rabbitmq.config", text);
    check(
        &[
            open,
            terms("[{rabbit, [{loopback_users, [<<\"guest\">>]}]}]."),
        ],
        r#"loopback_users = ["guest"]"#,
    );
    check(
        &[terms("[{rabbit, [{definitions, [{local_path, \"d\"}]}]}].")],
        r#"path = "d""#,
    );
    for (conf, expected) in [
        (
            "auth_backends.1.authn = amqp\nauth_backends.1.authz = internal\ndefault_user = a",
            r#"loopback_users = ["a"]"#,
        ),
        (
            "listeners.tcp = none\nlisteners.tcp.default = 5672",
            "[amqp]\nlisten = []",
        ),
        (
            "auth_mechanisms.1 = PLAIN\nauth_mechanisms.1 = EXTERNAL",
            r#"auth_mechanisms = ["EXTERNAL"]"#,
        ),
        (
            "",
            r#"auth_mechanisms = ["PLAIN", "AMQPLAIN", "ANONYMOUS"]"#,
        ),
        (
            "management.listener.ssl = true",
            "[management]\nlisten = []\ntls_listen",
        ),
        (
            "ranch_connection_max = 5\nconnection_max = infinity",
            "connections_max = 5",
        ),
        (
            "[{kernel, [{inet_dist_use_interface, {16#fd00,0,0,0,0,0,0,17}}]}].",
            r#"listen = "[fd00:0:0:0:0:0:0:11]:"#,
        ),
        ("default_permissions.write = ^a", r#"default_write = "^a""#),
        (
            r#"[{rabbit, [{default_permissions, [<<"">>, <<"w">>, <<"r">>]}]}]."#,
            "default_configure = \"\"\ndefault_write = \"w\"\ndefault_read = \"r\"",
        ),
        (
            "ssl_options.verify = verify_peer",
            "fail_if_no_peer_cert = true",
        ),
        (
            "distribution.listener.interface = 127.0.0.1",
            r#"listen = "127.0.0.1:25672""#,
        ),
    ] {
        check(
            &[open, ("rabbitmq.conf", conf), (".erlang.cookie", "clover")],
            expected,
        );
    }
    let secret = || {
        let machine = Machine::with(&[("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", "-setcookie ")]);
        machine.load(&[]).expect("valid").cluster.secret
    };
    assert_ne!(secret(), secret(), "an empty cookie is none");
}

#[test]
fn a_wrong_value_names_its_file_and_line() {
    for (text, expected) in [
        (
            "\nheartbeat = soon",
            "rabbitmq.conf:2: amqp.heartbeat_s = soon: must be a whole number",
        ),
        (
            "default_permissions.read = (",
            "rabbitmq.conf:1: users.default_read = (: must be a regular expression",
        ),
        ("heartbeat", "rabbitmq.conf:1: expected KEY = VALUE"),
        (
            "default_pass: aHVzaA==",
            "rabbitmq.conf:1: expected KEY = VALUE",
        ),
        (
            "log.console.level = loud",
            "rabbitmq.conf:1: log.console.level = loud: must be debug",
        ),
        (
            "cluster_formation.peer_discovery_backend = k8s\n\
             cluster_formation.k8s.ordinal_start = one",
            "rabbitmq.conf:2: cluster_formation.k8s.ordinal_start = one: must be",
        ),
        (
            "default_user = $(NOBODY)",
            "rabbitmq.conf:1: default_user: the variable NOBODY is not set",
        ),
        (
            "default_user = $(default_user)",
            "rabbitmq.conf:1: default_user: the variable",
        ),
        (
            "include rabbitmq.conf",
            "rabbitmq.conf:1: the files include each other",
        ),
        (
            "default_pass = $(<missing)",
            "rabbitmq.conf:1: there is no such file",
        ),
        (
            "default_pass = '''\nvhost_max = 1",
            "rabbitmq.conf:1: the value has no closing",
        ),
        (
            "disk_free_limit.absolute = 2 gigs",
            "rabbitmq.conf:1: disk_free_limit.absolute = 2 gigs: must be",
        ),
        (
            "listeners.tcp.1 = x\nlisteners.tcp.2 = 5672",
            "rabbitmq.conf:1: listeners.tcp.1 = x: must be a port",
        ),
        (
            r#"[{rabbit, [{default_pass, {encrypted, <<"x">>}}]}]."#,
            "rabbitmq.conf:1: default_pass.encrypted: encrypted",
        ),
        (
            "ssl_options.verify = yes",
            "rabbitmq.conf:1: ssl_options.verify = yes: must be verify_peer",
        ),
        (
            "[{rabbit,\n[{heartbeat 1}]}].",
            "rabbitmq.conf:2: expected Erlang terms",
        ),
        (
            "[{rabbit, [\n% heartbeat\n{heartbeat, -1}]}].",
            "rabbitmq.conf:3: amqp.heartbeat_s = -1: must be 0 to",
        ),
    ] {
        check(&[("rabbitmq.conf", text)], expected);
    }
}

#[test]
fn the_printed_file_is_equivalent_and_has_secrets_only_on_request() {
    let conf = "default_pass = 123\nheartbeat = 5\nvm_memory_high_watermark.relative = 1\nloopback_users.a = true";
    let machine = Machine::with(&[
        ("rabbitmq.conf", conf),
        ("RABBITMQ_ERLANG_COOKIE", "clover"),
    ]);
    let mut expected = machine.load(&[]).expect("valid");
    expected.rabbitmq = SCHEMA.defaults().rabbitmq;
    let printed = machine
        .load(&["--print-config=with-secrets"])
        .expect_err("it prints")
        .to_string();
    assert_eq!(
        Config::load_with(&SCHEMA, [], [], |_| Ok(printed.clone())).expect("valid"),
        expected
    );
    let printed = machine.printed("--print-config");
    assert!(!printed.contains("\"123\"") && !printed.contains(expected.cluster.secret.reveal()));
}

#[test]
fn a_plugin_that_is_not_in_the_list_gets_no_port() {
    for (file, ports) in [
        (("rabbitmq.conf", ""), (1, 1)),
        (("enabled_plugins", "[]."), (0, 0)),
        (("enabled_plugins", "[rabbitmq_shovel_management]."), (1, 0)),
        (
            (
                "RABBITMQ_ENABLED_PLUGINS",
                "rabbitmq_management_agent,rabbitmq_prometheus",
            ),
            (0, 1),
        ),
    ] {
        let config = Machine::with(&[file]).load(&[]).expect("valid");
        assert_eq!(
            (
                config.management.listen.len(),
                config.prometheus.listen.len()
            ),
            ports,
            "{file:?}"
        );
    }
}
