//! The pool and its connections against servers that follow a script.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::*;

const BIND: u8 = 0x61;
const DONE: u8 = 0x65;

/// With four bytes for the length, as Active Directory writes it.
fn header(tag: u8, len: usize) -> Vec<u8> {
    [
        &[tag, 0x84][..],
        &u32::try_from(len).expect("it is small").to_be_bytes(),
    ]
    .concat()
}

fn element(tag: u8, content: &[u8]) -> Vec<u8> {
    [&header(tag, content.len()), content].concat()
}

fn message(id: u8, operation: u8, content: &[u8]) -> Vec<u8> {
    element(
        0x30,
        &[vec![2, 1, id], element(operation, content)].concat(),
    )
}

fn result(id: u8, operation: u8, code: u8, text: &str) -> Vec<u8> {
    message(
        id,
        operation,
        &[vec![10, 1, code, 4, 0], element(4, text.as_bytes())].concat(),
    )
}

fn found(id: u8, dn: &[u8]) -> Vec<u8> {
    message(id, 0x64, &[element(4, dn), element(0x30, &[])].concat())
}

/// Each connection has a list of answers, and is closed after them. Returns the address.
async fn serve(connections: Vec<Vec<Vec<u8>>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("it is bound").to_string();
    tokio::spawn(async move {
        for answers in connections {
            let (mut socket, _) = listener.accept().await.expect("a connection");
            for answer in answers {
                let _ = socket.read(&mut [0; 1_024]).await;
                let _ = socket.write_all(&answer).await;
            }
        }
    });
    address
}

/// The trace of a login, and its outcome.
async fn explained(ldap: &LdapBackend) -> String {
    let client_address = [127, 0, 0, 1].into();
    let password = Some(Password("hush".into()));
    let trace = LoginTrace::recording();
    let outcome = ldap
        .authenticate(
            &Credentials {
                client_address,
                user: "ann".into(),
                password,
                is_http_api_login: false,
                vhost: None,
                client_id: None,
            },
            &trace,
        )
        .await;
    format!("{:?} {:?}", trace.take_steps(), outcome.map(drop))
}

#[tokio::test]
async fn odd_and_hostile_answers() {
    let bound = |answer| vec![result(1, BIND, 0, ""), answer, result(3, BIND, 0, "")];
    let deep: Vec<u8> = (0..100_000)
        .rev()
        .flat_map(|level| header(0x30, 6 * level))
        .collect();
    let reference = message(2, 0x73, &element(4, b"ldap://far"));
    for (answers, expected) in [
        (
            bound([reference, found(2, b"cn=a"), result(2, DONE, 0, "")].concat()),
            "DN is 'cn=a'\"] Ok",
        ),
        (
            bound([found(2, b"cn=a"), result(2, DONE, 4, "")].concat()),
            "limit of the server",
        ),
        (bound(result(2, DONE, 10, "")), "referral"),
        (bound(found(2, b"cn=a").repeat(40_000)), "too large"),
        (bound(found(2, b"\xff")), "malformed"),
        (bound(result(2, BIND, 0, "")), "malformed"),
        (
            vec![result(
                1,
                BIND,
                49,
                "80090308: AcceptSecurityContext error, data 775, v4563\0",
            )],
            "account is locked",
        ),
        (vec![result(1, BIND, 49, "hush is wrong")], "Err(Refused"),
        (vec![result(1, BIND, 10, "")], "Err(NoUsableAnswer"),
        (vec![result(0, 0x78, 52, ""), vec![]], "closed"),
        (vec![deep], "malformed"),
        (vec![vec![0x30, 0]], "malformed"),
        (vec![vec![0x30, 2, 4, 9], vec![]], "malformed"),
        (vec![[&[0x30, 0x88][..], &[0xff; 8]].concat()], "too large"),
        (vec![b"HTTP/1.1 400".into()], "not LDAP"),
    ] {
        let servers = format!("servers={}", serve(vec![answers]).await);
        let text = explained(&backend(&[
            &servers,
            "dn_lookup_attribute=uid",
            "timeout_ms=60000",
        ]))
        .await;
        assert!(
            text.contains(expected) && !text.contains("hush"),
            "{expected}: {text}"
        );
        assert_eq!(text.ends_with("Ok(())"), expected.ends_with("Ok"), "{text}");
    }
}

#[tokio::test]
async fn a_refused_starttls_ends_the_login() {
    let server = serve(vec![vec![result(1, 0x78, 2, ""), result(1, BIND, 0, "")]]).await;
    let text = explained(&backend(&[
        &format!("servers={server}"),
        "use_starttls=true",
    ]))
    .await;
    assert!(text.ends_with("refuses StartTLS\"))"), "{text}");
}

#[tokio::test]
async fn a_failed_server_comes_last_and_a_stale_connection_is_replaced() {
    let busy = serve(vec![vec![result(1, BIND, 51, "")]]).await;
    let good = serve(vec![
        vec![result(1, BIND, 0, ""), result(2, BIND, 49, "")],
        vec![result(1, BIND, 0, "")],
    ])
    .await;
    let ldap = backend(&[&format!("servers={busy},{good}"), "timeout_ms=60000"]);
    for (tries_busy, expected) in [(true, "] Ok"), (false, "] Err(Refused"), (false, "] Ok")] {
        let text = explained(&ldap).await;
        assert!(
            text.contains(expected) && text.contains(&busy) == tries_busy,
            "{text}"
        );
    }
}

#[tokio::test]
async fn a_cancelled_check_closes_its_connection() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let ldap = backend(&[&format!(
        "servers={}",
        listener.local_addr().expect("it is bound")
    )]);
    let request = async {
        let (mut socket, _) = listener.accept().await.expect("a connection");
        socket.read_u8().await.map(|_| socket).expect("a request")
    };
    let mut socket = tokio::select! {
        text = explained(&ldap) => panic!("{text}"),
        socket = request => socket,
    };
    assert!(
        tokio::time::timeout(Duration::from_secs(30), socket.read_to_end(&mut Vec::new()))
            .await
            .is_ok()
    );
}
