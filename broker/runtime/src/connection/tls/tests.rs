//! TLS over real sockets, with the client in a thread of its own.

use std::process::Command;
use std::thread::JoinHandle;

use openssl::ssl::{Ssl, SslContext, SslMethod};
use tokio::net::TcpListener;
use warren_cluster::tls::Settings;

use super::*;

type Stream = SslStream<std::net::TcpStream>;

/// A TLS connection. `client` runs in the returned thread.
async fn ends<T: Send + 'static>(
    version: &str,
    client: impl FnOnce(Stream) -> T + Send + 'static,
) -> (TcpStream, Tls, JoinHandle<T>) {
    let request = "req -x509 -newkey ed25519 -nodes -subj /CN=localhost -keyout -";
    let made = Command::new("openssl").args(request.split(' ')).output().expect("openssl is installed");
    let mut file = tempfile::NamedTempFile::new().expect("a file");
    file.write_all(&made.stdout).expect("written");
    let settings =
        Settings { cert_file: Some(file.path().into()), versions: vec![version.into()], ..Settings::default() };
    let server = Credentials::read(settings).expect("a pair");
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
    let address = listener.local_addr().expect("bound");
    let thread = std::thread::spawn(move || {
        let stream = std::net::TcpStream::connect(address).expect("it listens");
        let context = SslContext::builder(SslMethod::tls()).expect("a context").build();
        let mut session = Ssl::new(&context).expect("a session");
        session.set_connect_state();
        client(SslStream::new(session, stream).expect("a stream"))
    });
    let (socket, _) = listener.accept().await.expect("it calls");
    (socket, Tls::new(&server).expect("a session"), thread)
}

/// Reads until `input` has `len` bytes or the connection ends. Also writes handshake messages.
async fn read(socket: &TcpStream, tls: &mut Tls, input: &mut BytesMut, len: usize) -> io::Result<()> {
    while input.len() < len {
        match tls.read(socket, input) {
            Ok(0) => return Ok(()),
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                write(socket, tls, &mut Output::new()).await?;
                socket.readable().await?;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

async fn write(socket: &TcpStream, tls: &mut Tls, output: &mut Output) -> io::Result<()> {
    loop {
        match tls.write(socket, output) {
            Ok(0) => return Ok(()),
            Ok(written) => output.advance(written),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => socket.writable().await?,
            Err(error) => return Err(error),
        }
    }
}

fn bytes(len: usize) -> Vec<u8> {
    (0..len).map(|at| (at % 251) as u8).collect()
}

#[actix::test]
async fn data_is_unchanged_when_writes_are_partial() {
    for version in ["tlsv1.2", "tlsv1.3"] {
        const LEN: usize = 5 << 20;
        let (socket, mut tls, client) = ends(version, |mut stream: Stream| {
            stream.write_all(&bytes(300_000)).expect("it listens");
            let mut answer = vec![0; LEN];
            stream.read_exact(&mut answer).expect("an answer");
            let mut rest = Vec::new();
            stream.read_to_end(&mut rest).expect("an orderly end");
            (answer, rest)
        })
        .await;
        assert_eq!(tls.take_info(), None, "before the handshake");
        let mut input = BytesMut::new();
        read(&socket, &mut tls, &mut input, 300_000).await.expect("a client");
        assert_eq!(input, bytes(300_000));
        let take_info = tls.take_info().expect("agreed");
        assert_eq!(tls.take_info(), None, "returned only once");
        assert_eq!(take_info.protocol, version);
        assert!(!take_info.cipher.is_empty() && !take_info.key_exchange.is_empty());
        assert_eq!(take_info.peer, None);

        // Small slices are copied into one buffer, large ones are shared.
        let mut output = Output::new();
        let all = bytes::Bytes::from(bytes(LEN));
        let mut at = 0;
        for step in [10, 5_000, 100, 70_000, 1].into_iter().cycle() {
            let end = (at + step).min(LEN);
            warren_core::output::Sink::share(&mut output, all.slice(at..end));
            at = end;
            if at == LEN {
                break;
            }
        }
        write(&socket, &mut tls, &mut output).await.expect("a client");
        assert!(output.is_empty());
        tls.close(&socket);
        drop(socket);
        let (answer, rest) = client.join().expect("no panic");
        assert!(answer == all, "bytes were changed on the way");
        assert_eq!(rest, b"");
    }
}

#[actix::test]
async fn a_close_by_the_client_ends_the_input() {
    let (socket, mut tls, client) = ends("tlsv1.3", |mut stream: Stream| {
        stream.write_all(b"bye").expect("it listens");
        stream.shutdown().expect("it listens");
        stream
    })
    .await;
    let mut input = BytesMut::new();
    read(&socket, &mut tls, &mut input, usize::MAX).await.expect("an orderly end");
    assert_eq!(&input[..], b"bye");
    assert_eq!(tls.read(&socket, &mut input).expect("an end"), 0, "and it stays one");
    drop(client.join().expect("no panic"));
}

#[actix::test]
async fn input_that_is_not_tls_is_an_error() {
    for text in ["AMQP\0\0\u{9}\u{1}", "GET / HTTP/1.1\r\n\r\n"] {
        let (socket, mut tls, client) = ends("tlsv1.3", move |stream: Stream| {
            let mut socket = stream.get_ref().try_clone().expect("a socket");
            socket.write_all(text.as_bytes()).expect("it listens");
            socket
        })
        .await;
        let mut input = BytesMut::new();
        let error = read(&socket, &mut tls, &mut input, 1).await.expect_err("no TLS");
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        assert!(input.is_empty());
        tls.close(&socket);
        drop(client.join().expect("no panic"));
    }
}
