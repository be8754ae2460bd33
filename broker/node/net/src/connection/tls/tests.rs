//! TLS over real sockets, with the client in a thread of its own.

use std::process::Command;
use std::thread::JoinHandle;

use openssl::ssl::{Ssl, SslContext, SslMethod};
use tokio::net::{TcpListener, TcpStream};
use warren_cluster::tls::Settings;
use warren_model::output::Output;

use super::*;
use crate::connection::layer::LayeredSocket;

type Stream = SslStream<std::net::TcpStream>;

/// A TLS connection. `client` runs in the returned thread.
async fn ends<T: Send + 'static>(
    version: &str,
    client: impl FnOnce(Stream) -> T + Send + 'static,
) -> (TcpStream, Tls, JoinHandle<T>) {
    let request = "req -x509 -newkey ed25519 -nodes -subj /CN=localhost -keyout -";
    let made = Command::new("openssl")
        .args(request.split(' '))
        .output()
        .expect("openssl is installed");
    let mut file = tempfile::NamedTempFile::new().expect("a file");
    file.write_all(&made.stdout).expect("written");
    let settings = Settings {
        cert_file: Some(file.path().into()),
        versions: vec![version.into()],
        ..Settings::default()
    };
    let server = Credentials::load_for_listener(settings).expect("a pair");
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
    let address = listener.local_addr().expect("bound");
    let thread = std::thread::spawn(move || {
        let stream = std::net::TcpStream::connect(address).expect("it listens");
        let context = SslContext::builder(SslMethod::tls())
            .expect("a context")
            .build();
        let mut session = Ssl::new(&context).expect("a session");
        session.set_connect_state();
        client(SslStream::new(session, stream).expect("a stream"))
    });
    let (socket, _) = listener.accept().await.expect("it calls");
    (socket, Tls::new(&server).expect("a session"), thread)
}

/// Reads until `input` has `len` bytes or the connection ends. Also writes handshake messages.
async fn read(
    socket: &TcpStream,
    tls: &mut Tls,
    input: &mut BytesMut,
    len: usize,
) -> io::Result<()> {
    while input.len() < len {
        match tls.read(LayerStack::new(socket, &mut []), input) {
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
        let mut slices = [IoSlice::new(&[]); 64];
        let count = output.fill_io_slices(&mut slices);
        match tls.write(LayerStack::new(socket, &mut []), &slices[..count]) {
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
        assert_eq!(tls.take_handshake_info(), None, "before the handshake");
        let mut input = BytesMut::new();
        read(&socket, &mut tls, &mut input, 300_000)
            .await
            .expect("a client");
        assert_eq!(input, bytes(300_000));
        let take_info = tls.take_handshake_info().expect("agreed");
        assert_eq!(tls.take_handshake_info(), None, "returned only once");
        assert_eq!(take_info.protocol, version);
        assert!(!take_info.cipher.is_empty() && !take_info.key_exchange.is_empty());
        assert_eq!(take_info.peer, None);

        // Small slices are copied into one buffer, large ones are shared.
        let mut output = Output::new();
        let all = bytes::Bytes::from(bytes(LEN));
        let mut at = 0;
        for step in [10, 5_000, 100, 70_000, 1].into_iter().cycle() {
            let end = (at + step).min(LEN);
            warren_model::output::Sink::append_shared(&mut output, all.slice(at..end));
            at = end;
            if at == LEN {
                break;
            }
        }
        write(&socket, &mut tls, &mut output)
            .await
            .expect("a client");
        assert!(output.is_empty());
        tls.close(LayerStack::new(&socket, &mut []));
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
    read(&socket, &mut tls, &mut input, usize::MAX)
        .await
        .expect("an orderly end");
    assert_eq!(&input[..], b"bye");
    assert_eq!(
        tls.read(LayerStack::new(&socket, &mut []), &mut input)
            .expect("an end"),
        0,
        "and it stays one"
    );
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
        let error = read(&socket, &mut tls, &mut input, 1)
            .await
            .expect_err("no TLS");
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        assert!(input.is_empty());
        tls.close(LayerStack::new(&socket, &mut []));
        drop(client.join().expect("no panic"));
    }
}

/// A layer like WebSocket: a frame is a byte with its length, and so many bytes. An empty frame is
/// the last.
#[derive(Default)]
struct Frames {
    received: BytesMut,
    unsent: BytesMut,
    /// How many bytes of the output `unsent` encodes.
    framed_len: usize,
}

fn framed(bytes: &[u8]) -> Vec<u8> {
    bytes
        .chunks(200)
        .flat_map(|chunk| [&[chunk.len() as u8], chunk].concat())
        .collect()
}

impl Layer for Frames {
    fn read(&mut self, mut below: LayerStack<'_>, input: &mut BytesMut) -> io::Result<usize> {
        let before = input.len();
        while input.len() == before && below.read(&mut self.received, 100, 100)? > 0 {
            while let Some(len) = self.received.first().map(|len| 1 + usize::from(*len))
                && len <= self.received.len()
            {
                input.extend_from_slice(&self.received.split_to(len)[1..]);
            }
        }
        Ok(input.len() - before)
    }

    fn write(&mut self, mut below: LayerStack<'_>, output: &[IoSlice<'_>]) -> io::Result<usize> {
        if self.framed_len == 0 {
            let Some(first) = output.first() else {
                return below.write(&[]);
            };
            self.framed_len = first.len().min(100_000);
            self.unsent
                .extend_from_slice(&framed(&first[..self.framed_len]));
        }
        while !self.unsent.is_empty() {
            let written = below.write(&[IoSlice::new(&self.unsent)])?;
            self.unsent.advance(written);
        }
        Ok(std::mem::take(&mut self.framed_len))
    }

    fn close(&mut self, mut below: LayerStack<'_>) {
        below
            .write(&[IoSlice::new(&[0])])
            .expect("the client has read everything");
    }
}

#[actix::test]
async fn with_a_layer_on_top_of_tls_writes_still_count_the_bytes_of_the_protocol() {
    const LEN: usize = 5 << 20;
    let (stream, tls, client) = ends("tlsv1.3", |mut stream: Stream| {
        let sent = framed(&bytes(LEN));
        stream.write_all(&sent).expect("it listens");
        let mut echo = vec![0; sent.len()];
        stream.read_exact(&mut echo).expect("an answer");
        assert!(echo == sent, "bytes were changed on the way");
        stream
    })
    .await;
    let mut socket = LayeredSocket {
        stream: stream.into(),
        layers: vec![Box::new(tls), Box::new(Frames::default())],
    };
    let mut input = BytesMut::new();
    let mut output = Output::new();
    let mut counted = 0;
    while input.len() < LEN {
        socket.stream.readable().await.expect("a client");
        let read = socket.read(&mut input, 0, 0).map_err(|error| error.kind());
        assert!(
            matches!(read, Ok(1..) | Err(io::ErrorKind::WouldBlock)),
            "{read:?}"
        );
        socket.stream.writable().await.expect("a client");
        assert_eq!(
            socket.write(&output).expect("a client"),
            0,
            "the handshake does not count"
        );
    }
    warren_model::output::Sink::append_shared(&mut output, input.freeze());
    while !output.is_empty() {
        socket.stream.writable().await.expect("a client");
        let written = socket
            .write(&output)
            .inspect_err(|error| assert_eq!(error.kind(), io::ErrorKind::WouldBlock));
        counted += written
            .inspect(|written| output.advance(*written))
            .unwrap_or(0);
    }
    assert_eq!(counted, LEN);
    // What was counted reaches the client without a further write.
    let mut stream = client.join().expect("no panic");
    let mut rest = Vec::new();
    socket.close();
    stream.read_to_end(&mut rest).expect("an orderly end");
    assert_eq!(rest, [0], "the upper layer closes first");
}
