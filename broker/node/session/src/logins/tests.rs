use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use warren_machines::auth::BackendKind::{Http, Ldap};
use warren_machines::auth::{ExternalAuthorization, HashAlgorithm, Password, PasswordHash};
use warren_machines::metadata::{Access, AddUser, Bootstrap, Change};

use super::*;

const LONG: Duration = Duration::from_secs(600);
const READ: PermissionCheck<&str> = PermissionCheck::Queue(Access::Read, "q");

/// Accepts the password `far`, and never answers for `local` and `hang`. It allows only the virtual
/// host `v`.
#[derive(Default)]
struct Server {
    calls: AtomicUsize,
}

impl Backend for Server {
    fn authenticate<'a>(
        &'a self,
        credentials: &'a Credentials,
        _: &'a LoginTrace,
    ) -> BoxFuture<'a, Result<Principal, DenialReason>> {
        self.calls.fetch_add(1, Relaxed);
        let remote = ExternalAuthorization {
            backend: Http,
            subject: String::new(),
            password: None,
            allows_resources: false,
            allows_topics: false,
        };
        let local = Principal::internal_user(credentials.user.as_str().into());
        Box::pin(async move {
            match &credentials.password.as_ref().expect("the tests give one").0[..] {
                b"far" => Ok(Principal {
                    authn: Http,
                    rights: PermissionSource::Remote(remote),
                    ..local
                }),
                b"local" | b"hang" => std::future::pending().await,
                _ => Err(DenialReason::Refused("no\nway".into())),
            }
        })
    }

    fn check_permission<'a>(
        &'a self,
        inquiry: &'a PermissionRequest,
        _: &'a LoginTrace,
    ) -> BoxFuture<'a, Result<(), DenialReason>> {
        self.calls.fetch_add(1, Relaxed);
        Box::pin(async {
            if inquiry.vhost == "v" {
                Ok(())
            } else {
                Err(DenialReason::Refused("no".into()))
            }
        })
    }
}

/// Has the administrator `ann` with the password `local`, and the server as its backend `http`.
struct Node {
    logins: LoginBackends,
    view: View,
    server: Arc<Server>,
}

impl Node {
    fn new(chain: &[AuthBackendPair], timeout: Duration, ttl: Duration) -> Self {
        let password = Some(PasswordHash::new(HashAlgorithm::Sha256, [1; 16], b"local"));
        let bootstrap = Change::Bootstrap(Bootstrap {
            version: 1,
            cluster_id: "c".into(),
            token_key: "k".into(),
            defaults: Default::default(),
            vhost: "/".into(),
            permissions: None,
            user: AddUser {
                name: "ann".into(),
                password,
                tags: vec!["administrator".into()],
            },
        });
        let view = View::new();
        let server = Arc::new(Server::default());
        view.publish(
            Catalog::default()
                .dry_run([bootstrap].iter())
                .expect("nothing is refused"),
        );
        let runtime = tokio::runtime::Handle::current();
        let gate = BackendGate::new(
            Http,
            server.clone(),
            runtime,
            timeout,
            2,
            CachePolicy {
                ttl,
                caches_refusals: true,
                caches_logins: true,
            },
        );
        Self {
            logins: LoginBackends {
                chain: chain.to_vec(),
                gates: [(Http, gate)].into(),
                ..LoginBackends::default()
            },
            view,
            server,
        }
    }

    async fn log_in(&self, user: &str, password: &str) -> Result<Principal, String> {
        let password = Some(Password(password.into()));
        self.logins
            .log_in(
                &self.view,
                &Credentials {
                    client_address: [10, 0, 0, 1].into(),
                    user: user.into(),
                    password,
                    is_http_api_login: false,
                    vhost: None,
                    client_id: None,
                },
            )
            .await
            .map_err(|error| error.to_string())
    }

    async fn may_read(&self, principal: &Principal, vhost: &str) -> bool {
        self.logins
            .check_permission(&self.view, principal, vhost, READ, &LoginTrace::default())
            .await
            .is_ok()
    }

    fn calls(&self) -> usize {
        self.server.calls.load(Relaxed)
    }
}

#[tokio::test]
async fn a_namesake_has_a_local_users_rights_only_through_a_pair() {
    let paired = AuthBackendPair {
        authn: Http,
        authz: Internal,
    };
    for (second, is_local) in [(Http.into(), false), (paired, true)] {
        let node = Node::new(&[Internal.into(), second], LONG, LONG);
        let ann = node
            .log_in("ann", "far")
            .await
            .expect("the server accepts it");
        assert_eq!(ann.has_tag(&node.view.catalog(), "administrator"), is_local);
        assert_eq!(
            (
                node.may_read(&ann, "/").await,
                node.may_read(&ann, "v").await
            ),
            (is_local, !is_local)
        );
        assert_eq!(node.log_in("bob", "far").await.is_err(), is_local);
    }
}

#[tokio::test]
async fn a_refusal_has_the_reason_of_each_backend() {
    let node = Node::new(&[Internal.into(), Http.into(), Ldap.into()], LONG, LONG);
    let reasons =
        "internal: invalid credentials; http: no way; ldap: this node does not use the backend";
    assert_eq!(node.log_in("ann", "wrong").await, Err(reasons.into()));
}

#[tokio::test]
async fn the_same_question_is_one_call_until_its_answer_is_outdated() {
    for (ttl, calls) in [(LONG, 1), (Duration::ZERO, 2)] {
        let node = Node::new(&[Http.into()], LONG, ttl);
        assert!(
            join_all((0..20).map(|_| node.log_in("bob", "far")))
                .await
                .iter()
                .all(Result::is_ok)
        );
        assert!(node.log_in("bob", "far").await.is_ok());
        assert_eq!(node.calls(), calls);
        assert!(
            node.log_in("bobf", "ar").await.is_err() && node.log_in("bob", "other").await.is_err()
        );
        node.logins.clear_cache();
        assert!(node.log_in("bob", "far").await.is_ok());
        assert_eq!(node.calls(), calls + 3);
    }
}

#[tokio::test]
async fn a_server_that_hangs_refuses_its_users() {
    let node = Node::new(&[Http.into()], Duration::from_millis(10), LONG);
    assert_eq!(
        node.log_in("bob", "hang").await,
        Err("http: no answer within 10 ms".into())
    );
}

#[tokio::test]
async fn logins_that_hang_hold_up_no_open_connection_and_are_not_overtaken() {
    let node = Node::new(&[Http.into(), Internal.into()], LONG, LONG);
    let bob = node
        .log_in("bob", "far")
        .await
        .expect("the server accepts it");
    for stranger in ["a", "b", "c", "d"] {
        assert_eq!(node.log_in(stranger, "hang").now_or_never(), None);
    }
    assert!(node.may_read(&bob, "v").await);
    assert_eq!(
        node.calls(),
        4,
        "two logins hang, and clients that leave free no permit"
    );
    assert_eq!(node.log_in("ann", "local").now_or_never(), None);
}

#[tokio::test]
async fn a_user_with_many_questions_takes_turns_with_the_others() {
    let node = Node::new(&[Http.into()], LONG, LONG);
    let bob = node
        .log_in("bob", "far")
        .await
        .expect("the server accepts it");
    // One of the others may share a line with bob.
    let users = std::iter::repeat_n("bob", 24).chain(["a", "b", "c", "d"]);
    let calls = join_all(users.enumerate().map(async |(nth, name)| {
        node.may_read(
            &Principal {
                name: name.into(),
                ..bob.clone()
            },
            &nth.to_string(),
        )
        .await;
        node.calls()
    }))
    .await;
    assert!(calls[24..].iter().any(|before| *before < 12), "{calls:?}");
}
