//! The users of other backends in the HTTP API, in the console's sign-in, and as the owners of
//! bridges.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, RwLock};
use std::{fs, thread};

use serde_json::{Value, json};
use warren_model::name::percent_decode;
use warren_tests::amqp::{Login, plain};
use warren_tests::cluster::{Cluster, PATIENCE, await_some};
use warren_tests::http::{GUEST, ask};
use warren_tests::mqtt;
use warren_tests::tokens::{DISCOVERY, EVERYTHING, Key, Provider, base64, claims, now_s};

/// Stands for the header of a request without credentials.
const NOBODY: &str = "host: a";
const POLICYMAKER: &str = "rabbitmq.tag:policymaker rabbitmq.configure:%2F/own* rabbitmq.read:%2F/own* rabbitmq.write:%2F/*";

/// A node's HTTP API below the prefix `/mq`.
struct Api(String);

impl Api {
    fn call(&self, who: &str, request: &str, body: &Value) -> (u16, Value) {
        let text = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let answer = ask(&self.0, &request.replacen(' ', " /mq/api/", 1), who, &text);
        let (head, body) = answer.split_once("\r\n\r\n").expect("a response");
        (
            head[9..12].parse().expect("a status"),
            serde_json::from_str(body).unwrap_or_default(),
        )
    }

    fn status(&self, who: &str, request: &str) -> u16 {
        self.call(who, request, &Value::Null).0
    }

    #[track_caller]
    fn ok(&self, who: &str, request: &str, body: &Value) -> Value {
        let (status, answer) = self.call(who, request, body);
        assert!(status < 300, "{request}: {status} {answer}");
        answer
    }

    #[track_caller]
    fn get(&self, who: &str, path: &str) -> Value {
        self.ok(who, &format!("GET {path}"), &Value::Null)
    }

    /// Waits until the status and the body of the answer contain the text.
    #[track_caller]
    fn await_text(&self, who: &str, path: &str, expected: &str) {
        await_some(expected, PATIENCE, || {
            let (status, body) = self.call(who, &format!("GET {path}"), &Value::Null);
            let text = format!("{status} {body}");
            if text.contains(expected) {
                Ok(())
            } else {
                Err(text)
            }
        });
    }

    /// Publishes to a shovel's source, and waits for the message in `own-target`.
    #[track_caller]
    fn await_shovelled(&self, source: &str) {
        let message = json!({"routing_key": source, "payload": source, "payload_encoding": "string", "properties": {}});
        self.ok(GUEST, "POST exchanges/%2F/amq.default/publish", &message);
        self.await_text(GUEST, "warren/queues/%2F/own-target/messages", source);
    }
}

fn bearer(token: &str) -> String {
    format!("authorization: Bearer {token}")
}

fn bearer_of(signed_in: &Value) -> String {
    bearer(signed_in["token"].as_str().expect("a token"))
}

fn basic(user: &str, password: &str) -> String {
    format!(
        "authorization: Basic {}",
        openssl::base64::encode_block(format!("{user}:{password}").as_bytes())
    )
}

fn shovel(uri: &str, source: &str) -> Value {
    json!({"value": {"src-uri": uri, "src-queue": source, "dest-uri": "amqp://", "dest-queue": "own-target"}})
}

/// Starts the cluster's members with this `rabbitmq.conf`.
fn start(cluster: &mut Cluster, conf: &str) -> Vec<Api> {
    let members = cluster.members().to_vec();
    for &node in &members {
        let dir = cluster.path(node);
        fs::write(
            dir.join("rabbitmq.conf"),
            format!("management.path_prefix = /mq\n{conf}"),
        )
        .expect("it can be written");
        cluster.configure(
            node,
            "rabbitmq",
            &format!("config_dir = {dir:?}\nhome = {dir:?}"),
        );
        cluster.spawn_with(
            node,
            &[("WARREN_MANAGEMENT_LISTEN", &cluster.tls_address(node))],
        );
    }
    for node in members.iter() {
        cluster.await_ready(*node);
    }
    members
        .iter()
        .map(|node| Api(cluster.tls_address(*node)))
        .collect()
}

/// One node with the vhost `local`, which only `guest` may use, and the queues `own` and `secret`
/// in `/`.
fn start_single(cluster: &mut Cluster, conf: &str) -> Api {
    cluster.prepare_single();
    let api = start(cluster, conf).remove(0);
    for path in ["vhosts/local", "queues/%2F/own", "queues/%2F/secret"] {
        api.ok(GUEST, &format!("PUT {path}"), &json!({"durable": true}));
    }
    api
}

/// A provider, its key, and the configuration for it.
fn provider(cluster: &Cluster) -> (Provider, Key, String) {
    let key = Key::new("k", "ES256");
    let provider = Provider::start(cluster.path(0).join("provider"), &[&key]);
    let conf = format!(
        "auth_backends.1 = internal\nauth_backends.2 = oauth2\nauth_oauth2.resource_server_id = rabbitmq
        auth_oauth2.issuer = {}\nauth_oauth2.https.cacertfile = {}\n",
        provider.issuer, provider.ca_file
    );
    (provider, key, conf)
}

/// `password` is that of a policymaker `guest` from outside, who may use only the queues `own*` in
/// `/`.
fn check_namesake(cluster: &Cluster, api: &Api, who: &str, password: &str) {
    assert_eq!(
        api.get(who, "whoami"),
        json!({"name": "guest", "tags": ["policymaker"], "is_internal_user": false})
    );
    assert_eq!(api.get(who, "vhosts?columns=name"), json!([{"name": "/"}]));
    api.ok(
        GUEST,
        "PUT parameters/federation-upstream/local/u",
        &json!({"value": {"uri": "amqp://far"}}),
    );
    assert_eq!(api.get(who, "parameters"), json!([]));
    let mut local = cluster.login(0).connect();
    local.channel();
    let name = api.get(GUEST, "connections")[0]["name"]
        .as_str()
        .expect("a name")
        .replace(' ', "%20");
    for path in ["connections", "channels", "connections/username/guest"] {
        assert_eq!(api.get(who, path), json!([]), "{path}");
    }
    let mut own = Login {
        response: plain("guest", password),
        ..cluster.login(0)
    }
    .connect();
    assert_eq!(api.get(who, "overview")["object_totals"]["connections"], 1);
    for (request, status) in [
        ("GET users", 401),
        ("GET user-limits/guest", 401),
        ("GET queues/local", 404),
        ("GET warren/queues/%2F/own/messages", 200),
        ("GET warren/queues/%2F/secret/messages", 401),
        ("DELETE queues/%2F/own/contents", 204),
        ("DELETE queues/%2F/secret/contents", 401),
        (&format!("GET connections/{name}"), 401),
        (&format!("DELETE connections/{name}"), 401),
        ("DELETE connections/username/guest", 204),
    ] {
        assert_eq!(api.status(who, request), status, "{request}");
    }
    assert_eq!(
        api.call(
            who,
            "POST warren/queues/%2F/secret/replay",
            &json!({"to": "nowhere"})
        )
        .0,
        401
    );
    own.ended();
    local.channel();
    for (uri, source) in [
        ("amqp://", "secret"),
        ("amqp://guest@", "secret"),
        ("amqp:///local", "own"),
    ] {
        let (status, answer) = api.call(who, "PUT parameters/shovel/%2F/s", &shovel(uri, source));
        assert!(
            status == 400 && answer.to_string().contains("guest"),
            "{uri} {source}: {answer}"
        );
    }
    api.ok(
        who,
        "PUT parameters/shovel/%2F/s",
        &shovel("amqp://guest:guest@", "secret"),
    );
    api.await_text(who, "shovels", "only an administrator's bridge");

    // An import checks no permissions, so only the stored owner keeps this shovel from the queue.
    let mut parameters = api.get(GUEST, "definitions/%2F")["parameters"].take();
    assert!(!parameters.to_string().contains(password));
    parameters[0]["value"] = shovel("amqp://", "secret")["value"].take();
    api.ok(
        GUEST,
        "POST definitions/%2F",
        &json!({"parameters": parameters}),
    );
    api.await_text(who, "shovels", "ACCESS_REFUSED");
    parameters[0]["set_by"] = json!({"name": "guest"});
    assert_eq!(
        api.call(
            GUEST,
            "POST definitions/%2F",
            &json!({"parameters": parameters})
        )
        .0,
        400
    );
}

#[test]
fn a_token_has_its_own_rights_and_its_shovel_ends_with_it() {
    let mut cluster = Cluster::prepare(&[]);
    let (_provider, key, conf) = provider(&cluster);
    let api = start_single(&mut cluster, &conf);
    let token = key.sign(&claims("guest", POLICYMAKER));
    check_namesake(&cluster, &api, &bearer(&token), &token);
    for (who, status) in [
        (basic("", &token), 200),
        (
            bearer(&key.sign(&claims(
                "a",
                &format!("{POLICYMAKER} {}", "x".repeat(40_000)),
            ))),
            200,
        ),
        (bearer(&key.sign(&claims("guest", EVERYTHING))), 401),
        (
            bearer(&Key::new("k", "ES256").sign(&claims("guest", POLICYMAKER))),
            401,
        ),
    ] {
        assert_eq!(api.status(&who, "GET whoami"), status, "{who}");
    }
    assert_eq!(
        api.status(
            &bearer(&key.sign(&claims("guest", "rabbitmq.tag:administrator"))),
            "PUT vhosts/new"
        ),
        201
    );
    assert_eq!(api.get(GUEST, "vhosts/new/permissions"), json!([]));

    let message = json!({"routing_key": "own-dead", "payload": "", "payload_encoding": "string", "properties": {}});
    api.ok(GUEST, "PUT queues/%2F/own-dead", &json!({"durable": true}));
    (0..20).for_each(|_| drop(api.ok(GUEST, "POST exchanges/%2F/amq.default/publish", &message)));
    let mut brief = claims("guest", POLICYMAKER);
    brief["exp"] = (now_s() + 8).into();
    let brief = basic("", &key.sign(&brief));
    let signed_in = bearer_of(&api.ok(&brief, "POST warren/session", &Value::Null));
    api.ok(
        &brief,
        "POST warren/queues/%2F/own-dead/replay",
        &json!({"to": "nowhere", "per_second": 1}),
    );
    api.ok(
        &brief,
        "PUT parameters/shovel/%2F/s",
        &shovel("amqp://", "own"),
    );
    api.await_text(GUEST, "warren/replays", "has expired");
    assert_eq!(
        [&brief, &signed_in].map(|who| api.status(who, "GET whoami")),
        [401, 401]
    );
    api.await_text(GUEST, "shovels", "credential expired");

    let uri = format!("amqp://:{}@", key.sign(&claims("other", EVERYTHING)));
    api.ok(
        &bearer(&token),
        "PUT parameters/shovel/%2F/s",
        &shovel(&uri, "secret"),
    );
    api.await_shovelled("secret");
    assert!(!cluster.log(0).contains(&token));
    cluster.finish();
}

/// An HTTP service for logins.
#[derive(Default)]
struct Service {
    /// Replaces every answer.
    verdict: RwLock<Option<&'static str>>,
    /// Questions about the queue `secret` wait while a test has this lock.
    stall: RwLock<()>,
    stalled: AtomicUsize,
    /// The status of every answer, if it is above 200.
    status: AtomicUsize,
    /// The path and the query of each request.
    asked: RwLock<Vec<String>>,
}

impl Service {
    /// Returns the configuration for the service.
    fn start(self: Arc<Self>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let address = listener.local_addr().expect("it is bound");
        thread::spawn(move || {
            for mut socket in listener.incoming().flatten() {
                let service = Arc::clone(&self);
                thread::spawn(move || {
                    let lines = BufReader::new(&socket).lines().map_while(Result::ok);
                    let answer = service.answer(
                        &lines
                            .take_while(|line| !line.is_empty())
                            .collect::<String>(),
                    );
                    let status = service.status.load(Ordering::Relaxed).max(200);
                    write!(
                        socket,
                        "HTTP/1.1 {status} -\r\nconnection: close\r\n\r\n{answer}"
                    )
                });
            }
        });
        let paths = ["user", "vhost", "resource", "topic"]
            .map(|at| format!("auth_http.{at}_path = http://{address}/{at}\n"));
        paths.concat()
            + "auth_backends.1 = internal\nauth_backends.2 = http\nauth_cache.cache_ttl = 0\nauth_http.request_timeout = 600000"
    }

    fn answer(&self, request: &str) -> &'static str {
        self.asked
            .write()
            .expect("no panic")
            .extend(request.split(' ').nth(1).map(str::to_owned));
        if request.contains("=secret") && self.stall.try_read().is_err() {
            self.stalled.fetch_add(1, Ordering::Relaxed);
            drop(self.stall.read());
        }
        self.verdict
            .read()
            .expect("no panic")
            .unwrap_or(match request {
                // Every question about the user `device` must name its client id.
                _ if request.contains("username=device") => {
                    if request.contains("client_id=known") {
                        "allow"
                    } else {
                        "deny"
                    }
                }
                _ if request.contains("password=outside") => "allow policymaker",
                _ if ["password=", "=secret", "vhost=local"]
                    .iter()
                    .any(|word| request.contains(word)) =>
                {
                    "deny"
                }
                _ => "allow",
            })
    }
}

#[test]
fn a_services_user_signs_in_for_as_long_as_the_service_agrees() {
    let mut cluster = Cluster::prepare(&[]);
    let service = Arc::new(Service::default());
    let api = start_single(&mut cluster, &Arc::clone(&service).start());
    let sign_in = |who: &str| bearer_of(&api.ok(who, "POST warren/session", &Value::Null));
    let [first, second, local] = [
        &basic("guest", "outside"),
        &basic("guest", "outside"),
        GUEST,
    ]
    .map(sign_in);
    check_namesake(&cluster, &api, &first, "outside");
    api.ok(
        &first,
        "PUT parameters/shovel/%2F/s",
        &shovel("amqp://", "own"),
    );
    api.await_shovelled("own");
    assert_eq!(api.status(&bearer("outside"), "GET whoami"), 401);
    assert_eq!(api.status(&first, "POST warren/session"), 401);

    // Eight requests take all permits for expensive responses.
    thread::scope(|scope| {
        let _stall = service.stall.write();
        let api = &api;
        for who in (0..8).map(|user| basic(&user.to_string(), "outside")) {
            scope.spawn(move || {
                assert_eq!(
                    api.status(&who, "GET warren/queues/%2F/secret/messages"),
                    401
                )
            });
        }
        let are_stalled = || {
            (service.stalled.load(Ordering::Relaxed) == 8)
                .then_some(())
                .ok_or_else(String::new)
        };
        await_some("the requests wait for the service", PATIENCE, are_stalled);
        let listing = scope.spawn(|| api.get(GUEST, "queues"));
        await_some("a local user is served", PATIENCE, || {
            listing.is_finished().then_some(()).ok_or_else(String::new)
        });
    });

    let statuses_with = |verdict| {
        *service.verdict.write().expect("no panic") = verdict;
        [&first, &second, &local].map(|who| api.status(who, "GET whoami"))
    };
    assert_eq!(statuses_with(Some("deny")), [401, 401, 200]);
    assert_eq!(statuses_with(Some("out of order")), [503, 503, 200]);
    assert_eq!(api.status(&first, "DELETE warren/session"), 204);
    assert_eq!(statuses_with(None), [401, 200, 200]);
    assert!(!cluster.log(0).contains("outside"));
    cluster.finish();
}

/// The parameters are those that RabbitMQ 4.3 sends.
#[test]
fn a_service_is_told_the_virtual_host_and_the_client_id_of_a_login() {
    let mut cluster = Cluster::prepare(&[]);
    let service = Arc::new(Service::default());
    let cached =
        "\nauth_cache.cache_ttl = 60000\nauth_backends.2 = cache\nauth_cache.cached_backend = http";
    let api = start_single(&mut cluster, &(Arc::clone(&service).start() + cached));
    let attempt = |user: &str, id| {
        let connect = mqtt::Connect {
            user: Some(user.into()),
            password: Some("p".into()),
            ..mqtt::clean(id)
        };
        mqtt::Client::attempt(&cluster.mqtt_address(0), &connect)
    };
    attempt("device", "known")
        .expect("it is allowed")
        .subscribe("a/b", 1);
    assert_eq!(
        attempt("device", "other").err(),
        Some(Some(mqtt::ReasonCode::BAD_CREDENTIALS))
    );
    for user in ["device", "local:device"].into_iter() {
        drop(attempt(user, "known"));
    }
    assert_eq!(api.status(&basic("device", "p"), "GET queues/north"), 401);
    let asked = service.asked.read().expect("no panic").clone();
    let logins = asked
        .iter()
        .filter_map(|query| query.strip_prefix("/user?username=device&password=p&"));
    let expected = [
        "vhost=%2F&client_id=known",
        "vhost=%2F&client_id=other",
        "vhost=local&client_id=known",
        "vhost=north",
    ];
    assert_eq!(Vec::from_iter(logins), expected);
    cluster.finish();
}

#[test]
fn an_outage_of_a_service_pauses_its_subscribers_after_the_grace_and_a_no_ends_them() {
    let mut cluster = Cluster::prepare(&[("WARREN_AUTH_OUTAGE_GRACE_MS", "0")]);
    let service = Arc::new(Service::default());
    start_single(&mut cluster, &Arc::clone(&service).start());
    let will = Some(mqtt::message("wills", 1, "will"));
    let connect = mqtt::Connect {
        user: Some("device".into()),
        password: Some("p".into()),
        will,
        ..mqtt::clean("known")
    };
    let mut device = mqtt::Client::connect(&cluster.mqtt_address(0), &connect);
    device.subscribe("news", 1);
    let mut local = mqtt::Client::connect(&cluster.mqtt_address(0), &mqtt::clean("local"));
    for topic in ["news", "wills"].into_iter() {
        local.subscribe(topic, 1);
    }

    service.status.store(500, Ordering::Relaxed);
    let mut number = 0;
    await_some("the pause", PATIENCE, || {
        number += 1;
        local.publish(mqtt::message("news", 1, number.to_string()));
        local.take();
        // The message has reached the device's connection together with the other one.
        (device.ping() + device.ping() == 0)
            .then_some(())
            .ok_or_else(|| mqtt::text(&device.take()))
    });
    service.status.store(200, Ordering::Relaxed);
    assert_eq!(mqtt::text(&device.take()), number.to_string());

    service.status.store(403, Ordering::Relaxed);
    assert_eq!(device.ended(), Some(mqtt::ReasonCode::NOT_AUTHORIZED));
    let will = Some(mqtt::message("wills", 1, "last"));
    drop(mqtt::Client::connect(
        &cluster.mqtt_address(0),
        &mqtt::Connect {
            will,
            ..mqtt::clean("known")
        },
    ));
    assert_eq!(mqtt::text(&local.take()), "last");
    cluster.finish();
}

/// A parameter in a URL, or in the form of a request.
#[track_caller]
fn parameter(text: &str, name: &str) -> String {
    let found = text
        .split(['?', '&', '\n'])
        .find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
    found
        .and_then(percent_decode)
        .unwrap_or_else(|| panic!("no {name} in {text}"))
}

#[test]
fn each_step_of_a_sign_in_through_the_provider_may_reach_another_node() {
    let mut cluster = Cluster::prepare(&[]);
    let (provider, key, conf) = provider(&cluster);
    let console = "management.oauth_enabled = true\nmanagement.oauth_client_id = console
        management.oauth_client_secret = hush\nmanagement.disable_basic_auth = true
        management.oauth_authorization_endpoint_params.audience = a,b";
    let advanced = r#"[{rabbitmq_management, [{oauth_token_endpoint_params, [{<<"resource">>, <<"api://r">>}]}]}]."#;
    fs::write(cluster.path(1).join("advanced.config"), advanced).expect("it can be written");
    let nodes = start(&mut cluster, &(conf + console));
    let settings = nodes[0].get(NOBODY, "auth");
    assert!(
        settings["oauth_enabled"] == true && !settings.to_string().contains("hush"),
        "{settings}"
    );
    assert_eq!(
        ["GET whoami", "POST warren/session"].map(|request| nodes[0].status(GUEST, request)),
        [401, 401]
    );

    let page = json!({"console_url": "https://proxy/x/mq/"});
    let begun: Vec<_> = (0..20)
        .map(|_| nodes[0].ok(NOBODY, "POST warren/oauth/start", &page))
        .collect();
    assert!(provider.requests(DISCOVERY).len() <= 1 + nodes.len());
    let url = begun[0]["url"].as_str().expect("a URL");
    assert_eq!(
        parameter(url, "redirect_uri"),
        "https://proxy/x/mq/js/oidc-oauth/login-callback.html"
    );
    assert_eq!(parameter(url, "audience"), "a,b");
    let back = ask(
        &nodes[2].0,
        "GET /mq/js/oidc-oauth/login-callback.html?code=c",
        NOBODY,
        "",
    );
    assert!(back.contains("location: ../../?code=c\r"), "{back}");

    let finish = |who, flow: &Value| {
        nodes[1].call(
            who,
            "POST warren/oauth/finish",
            &json!({"flow": flow, "state": parameter(url, "state"), "code": "c"}),
        )
    };
    let flow = &begun[0]["flow"];
    assert_eq!(
        [&begun[1]["flow"], &Value::Null].map(|other| finish(NOBODY, other).0),
        [401, 401]
    );
    assert_eq!(finish("origin: https://other", flow).0, 403);
    assert!(provider.requests("/token").is_empty());
    // A stranger gets four exchanges a second.
    let since = std::time::Instant::now();
    (0..5).for_each(|_| assert_eq!(finish(NOBODY, flow).0, 503));
    assert!(since.elapsed().as_secs() >= 1);

    let grant = |user, scopes| {
        let token = key.sign(&claims(user, scopes));
        provider.answer(
            "/token",
            &json!({"access_token": token, "refresh_token": "re.fresh", "id_token": "i.d"}),
        );
    };
    let sent = |name| parameter(&provider.requests("/token").pop().expect("a request"), name);
    grant("guest", EVERYTHING);
    assert_eq!(finish(NOBODY, flow).1["reason"], "Not management user");
    grant("ann", POLICYMAKER);
    let (_, first) = finish(NOBODY, flow);
    assert_eq!(
        base64(openssl::sha::sha256(sent("code_verifier").as_bytes())),
        parameter(url, "code_challenge")
    );
    assert_eq!(
        ["code", "client_secret", "resource"].map(sent),
        ["c", "hush", "api://r"]
    );
    assert!(!first.to_string().contains('.'), "{first}");
    assert_eq!(nodes[2].get(&bearer_of(&first), "whoami")["name"], "ann");
    assert_eq!(
        nodes[2].status(
            &bearer(first["renewal"].as_str().expect("a renewal")),
            "GET whoami"
        ),
        401
    );

    let renew = || nodes[2].call(NOBODY, "POST warren/oauth/renew", &first);
    grant("bob", POLICYMAKER);
    assert_eq!(renew().0, 401);
    grant("ann", "rabbitmq.tag:monitoring");
    let (_, second) = renew();
    assert_eq!(sent("refresh_token"), "re.fresh");
    assert_eq!(
        nodes[0].get(&bearer_of(&second), "whoami")["tags"],
        json!(["monitoring"])
    );

    let ended = nodes[0].ok(&bearer_of(&second), "DELETE warren/session", &second);
    assert_eq!(
        parameter(ended["url"].as_str().expect("a URL"), "id_token_hint"),
        "i.d"
    );
    nodes[2].await_text(&bearer_of(&first), "whoami", "401");
    assert_eq!(renew().0, 401);
    assert!((0..nodes.len()).all(|node| !cluster.log(node).contains("hush")));
    cluster.finish();
}
