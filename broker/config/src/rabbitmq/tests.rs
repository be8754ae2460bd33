//! Each case is a set of files and variables, and the `warren.toml` that they amount to.

use std::ffi::OsString;
use std::fs;
use std::path::Path;

use tempfile::TempDir;

use crate::{Config, Error};

/// A directory that is both `/etc/rabbitmq` and the home.
struct Machine {
    dir: TempDir,
    env: Vec<(String, String)>,
}

impl Machine {
    /// Each name is that of a variable if it is in capitals, and else that of a file.
    fn with(given: &[(&str, &str)]) -> Self {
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
                fs::create_dir_all(path.parent().expect("it is in a directory")).expect("a directory");
                fs::write(path, text).expect("a file");
            }
        }
        Self { dir, env }
    }

    fn load(&self, args: &[&str]) -> Result<Config, Error> {
        let no_file = |_: &Path| Err(std::io::ErrorKind::NotFound.into());
        Config::load_with(args.iter().map(OsString::from), self.env.clone(), no_file)
    }

    /// What `--print-config` prints, or its error, without the directory's name.
    fn printed(&self, flag: &str) -> String {
        let text = self.load(&[flag]).expect_err("it prints instead").to_string();
        text.replace(&format!("{}/", self.dir.path().display()), "")
    }
}

/// Checks that each line of `expected` is the start of a printed line, in that order.
#[track_caller]
fn check(given: &[(&str, &str)], expected: &str) {
    let printed = Machine::with(given).printed("--print-config=with-secrets");
    let mut lines = printed.lines();
    for wanted in expected.lines().map(str::trim) {
        assert!(lines.any(|line| line.starts_with(wanted)), "no {wanted} in:\n{printed}");
    }
}

#[test]
fn the_settings_of_amqp_1_0_have_two_spellings() {
    let conf =
        "deprecated_features.permit.amqp_address_v1 = true\nsession_max_per_connection = 200\nlink_max_per_session = 9";
    let terms = "[{rabbit, [{permit_deprecated_features, #{amqp_address_v1 => true}},
        {session_max_per_connection, 200}, {link_max_per_session, 9}]}].";
    for file in [("rabbitmq.conf", conf), ("advanced.config", terms)] {
        let amqp = Machine::with(&[file]).load(&[]).expect("valid").amqp;
        assert_eq!((amqp.address_v1, amqp.sessions_max, amqp.links_max), (true, 200, 9));
    }
}

#[test]
fn without_settings_a_node_has_the_defaults_of_rabbitmq() {
    let machine = Machine::with(&[]);
    let config = machine.load(&[]).expect("valid");
    let host = warren_host::process::host_name();
    let name = format!("rabbit@{}", host.split('.').next().unwrap_or_default());
    assert_eq!(config.node.data_dir, machine.dir.path().join("mnesia").join(&name).join("warren"));
    assert_eq!(config.node.name, name);
    assert!(config.amqp.listen[0].is_unspecified() && config.management.listen[0].is_unspecified());
    assert_eq!(config.cluster.listen.to_string(), "0.0.0.0:25672");
    assert_eq!(config.users.loopback_users, ["guest"]);
    assert_eq!(config.rabbitmq.found.notes, []);
    let tool = Config::for_tool(None, machine.env, |_| Err(std::io::ErrorKind::NotFound.into()));
    assert_eq!(tool.expect("valid").cluster.secret, config.cluster.secret, "the node has made a cookie");
    let other = Machine::with(&[]).load(&[]).expect("valid");
    assert_ne!(other.cluster.secret, config.cluster.secret);
}

#[test]
fn later_files_and_variables_win() {
    check(
        &[
            ("rabbitmq.conf", "\u{feff}heartbeat = 1\r\nchannel_max=0 # all\ndefault_user = a\ndefault_pass = 'x#y'"),
            ("conf.d/20-b.conf", "heartbeat = 3\ndefault_vhost = $(SHOP)-1"),
            ("conf.d/10-a.conf", "heartbeat = 2\nframe_max = 8192\nmax_message_size = 1MiB"),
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
        r#"# named.conf:7: management.ssl.certfile has no effect
           listen = []
           auth_mechanisms = ["EXTERNAL"]
           listen = ["10.0.0.1:5671"]
           cert_file = "c"
           verify_peer = true
           listen = []
           tls_listen = ["0.0.0.0:443"]"#,
    );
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
        let conf = ("rabbitmq.conf", "cluster_formation.peer_discovery_backend = rabbit_peer_discovery_k8s");
        Machine::with(&[conf, ("RABBITMQ_NODENAME", name)]).load(&[]).expect("valid").cluster
    };
    let (first, later) = (pod("rabbit@my-mq-0.nodes.a-1"), pod("rabbit@my-mq-12.nodes.a-1"));
    assert!(!first.join && first.seeds.is_empty() && later.join);
    assert_eq!(later.seeds[0].name, "rabbit@my-mq-0.nodes.a-1");
    assert_eq!(later.seeds[0].address.to_string(), "my-mq-0.nodes.a-1:25672");
}

#[test]
fn a_cookie_means_the_same_wherever_it_is_given() {
    let secret = |given| Machine::with(&[given]).load(&[]).expect("valid").cluster.secret;
    let expected = secret(("RABBITMQ_ERLANG_COOKIE", "clover"));
    assert_eq!(secret((".erlang.cookie", "clover\n")), expected);
    assert_eq!(secret(("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", "-setcookie clover")), expected);
    assert_eq!(secret(("rabbitmq-env.conf", "ERLANG_COOKIE=clover # ours")), expected);
    assert_ne!(secret(("RABBITMQ_ERLANG_COOKIE", "grass")), expected);
}

#[test]
fn a_lone_node_keeps_the_name_of_its_data() {
    let name = |given: &[_]| Machine::with(given).load(&[]).expect("valid").node.name;
    assert_eq!(name(&[("rabbitmq-env.conf", "NODENAME=${A}@$B"), ("A", "a"), ("B", "b")]), "a@b");
    let old = ("mnesia/rabbit@old/warren/incarnation", "1");
    assert_eq!(name(&[old]), "rabbit@old");
    assert_eq!(name(&[old, ("RABBITMQ_NODENAME", "hare@new")]), "hare@new");
    assert_eq!(name(&[old, ("mnesia/rabbit@other/warren/incarnation", "1")]), name(&[]));
    let peer = ("rabbitmq.conf", "cluster_formation.classic_config.nodes.1 = rabbit@peer");
    assert_eq!(name(&[old, peer]), name(&[]));
    check(
        &[old, ("RABBITMQ_NODENAME", "hare@new")],
        "# hare@new starts empty, although mnesia has the data of rabbit@old",
    );
}

#[test]
fn unsupported_settings_are_reported_and_grant_no_access() {
    check(
        &[
            ("rabbitmq.conf", "auth_backends.1 = ldap\nmqtt.vhost = /\nloopback_users = none\nframe_max = 1GB"),
            ("enabled_plugins", "[rabbitmq_management, rabbitmq_mqtt]. % rabbitmq_stomp"),
            ("mnesia/rabbit@old/msg_stores/x", ""),
        ],
        r#"# mnesia/rabbit@old has data of RabbitMQ
           # rabbitmq.conf:4: frame_max is 16777216
           # rabbitmq.conf:1: auth_backends.1 has no effect: only Warren's own users
           # rabbitmq.conf:2: mqtt.vhost has no effect: Warren does not speak this protocol
           # enabled_plugins: Warren has no plugin rabbitmq_mqtt
           loopback_users = ["guest"]"#,
    );
}

#[test]
fn only_settings_that_match_warrens_behaviour_are_not_reported() {
    let conf = "log.console = true\ndefault_user_tags.administrator = true\nlog.console.use_colors = true";
    let config = Machine::with(&[("rabbitmq.conf", conf)]).load(&[]).expect("valid");
    let notes = config.rabbitmq.found.notes;
    assert!(matches!(&notes[..], [super::Note::Warning(text)] if text.contains("use_colors")), "{notes:?}");
}

#[test]
fn access_restrictions_of_rabbitmq_are_kept() {
    let open = ("conf.d/10-defaults.conf", "loopback_users.guest = false");
    let terms = |text| ("rabbitmq.config", text);
    check(&[open, terms("[{rabbit, [{loopback_users, [<<\"guest\">>]}]}].")], r#"loopback_users = ["guest"]"#);
    check(&[terms("[{rabbit, [{definitions, [{local_path, \"d\"}]}]}].")], r#"path = "d""#);
    for (conf, expected) in [
        (
            "auth_backends.1.authn = ldap\nauth_backends.1.authz = internal\ndefault_user = a",
            r#"loopback_users = ["a"]"#,
        ),
        ("listeners.tcp = none\nlisteners.tcp.default = 5672", "[amqp]\nlisten = []"),
        ("auth_mechanisms.1 = PLAIN\nauth_mechanisms.1 = EXTERNAL", r#"auth_mechanisms = ["EXTERNAL"]"#),
        ("", r#"auth_mechanisms = ["PLAIN", "AMQPLAIN", "ANONYMOUS"]"#),
        ("default_permissions.write = ^a", r#"default_write = "^a""#),
        (
            r#"[{rabbit, [{default_permissions, [<<"">>, <<"w">>, <<"r">>]}]}]."#,
            "default_configure = \"\"\ndefault_write = \"w\"\ndefault_read = \"r\"",
        ),
        ("ssl_options.verify = verify_peer", "fail_if_no_peer_cert = true"),
        ("distribution.listener.interface = 127.0.0.1", r#"listen = "127.0.0.1:25672""#),
    ] {
        check(&[open, ("rabbitmq.conf", conf), (".erlang.cookie", "clover")], expected);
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
        ("\nheartbeat = soon", "rabbitmq.conf:2: amqp.heartbeat_s = soon: must be a whole number"),
        ("default_permissions.read = (", "rabbitmq.conf:1: users.default_read = (: must be a regular expression"),
        ("heartbeat", "rabbitmq.conf:1: expected KEY = VALUE"),
        ("default_pass: aHVzaA==", "rabbitmq.conf:1: expected KEY = VALUE"),
        ("log.console.level = loud", "rabbitmq.conf:1: log.console.level = loud: must be debug"),
        (
            "cluster_formation.peer_discovery_backend = k8s\ncluster_formation.k8s.ordinal_start = one",
            "rabbitmq.conf:2: cluster_formation.k8s.ordinal_start = one: must be",
        ),
        ("default_user = $(NOBODY)", "rabbitmq.conf:1: the variable NOBODY is not set"),
        ("disk_free_limit.absolute = 2 gigs", "rabbitmq.conf:1: disk_free_limit.absolute = 2 gigs: must be"),
        ("listeners.tcp.1 = x\nlisteners.tcp.2 = 5672", "rabbitmq.conf:1: listeners.tcp.1 = x: must be a port"),
        (
            r#"[{rabbit, [{default_pass, {encrypted, <<"x">>}}]}]."#,
            "rabbitmq.conf:1: default_pass.encrypted: encrypted",
        ),
        ("ssl_options.verify = yes", "rabbitmq.conf:1: ssl_options.verify = yes: must be verify_peer"),
        ("[{rabbit,\n[{heartbeat 1}]}].", "rabbitmq.conf:2: expected Erlang terms"),
        ("[{rabbit, [\n% heartbeat\n{heartbeat, -1}]}].", "rabbitmq.conf:3: amqp.heartbeat_s = -1: must be 0 to"),
    ] {
        check(&[("rabbitmq.conf", text)], expected);
    }
}

#[test]
fn the_printed_file_is_equivalent_and_has_secrets_only_on_request() {
    let conf = "default_pass = 123\nheartbeat = 5\nvm_memory_high_watermark.relative = 1\nloopback_users.a = true";
    let machine = Machine::with(&[("rabbitmq.conf", conf), ("RABBITMQ_ERLANG_COOKIE", "clover")]);
    let mut expected = machine.load(&[]).expect("valid");
    expected.rabbitmq = Config::default().rabbitmq;
    let printed = machine.load(&["--print-config=with-secrets"]).expect_err("it prints").to_string();
    assert_eq!(Config::load_with([], [], |_| Ok(printed.clone())).expect("valid"), expected);
    let printed = machine.printed("--print-config");
    assert!(!printed.contains("\"123\"") && !printed.contains(expected.cluster.secret.reveal()));
}
