//! Signs JSON Web Tokens without the broker's library, and serves keys as an OAuth 2 provider does.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{SystemTime, UNIX_EPOCH};

use openssl::ec::{EcGroup, EcKey};
use openssl::ecdsa::EcdsaSig;
use openssl::error::ErrorStack;
use openssl::hash::MessageDigest;
use openssl::nid::Nid;
use openssl::pkey::{Id, PKey, Private};
use openssl::rsa::{Padding, Rsa};
use openssl::sign::{RsaPssSaltlen, Signer};
use openssl::ssl::{SslAcceptor, SslFiletype, SslMethod};
use serde_json::{Value, json};

use crate::certificates::Authority;

/// Scopes for everything but the HTTP API.
pub const EVERYTHING: &str = "rabbitmq.configure:*/* rabbitmq.write:*/*/* rabbitmq.read:*/*/*";
/// The path of a [`Provider`]'s discovery document.
pub const DISCOVERY: &str = "/.well-known/openid-configuration";

/// Seconds since 1970.
pub fn now_s() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .expect("the clock is set")
        .as_secs()
}

/// The claims of a token for the audience `rabbitmq` that is valid for an hour.
pub fn claims(user: &str, scopes: &str) -> Value {
    json!({"sub": user, "aud": "rabbitmq", "exp": now_s() + 3_600, "scope": scopes})
}

/// Base64 for URLs, without padding.
pub fn base64(bytes: impl AsRef<[u8]>) -> String {
    openssl::base64::encode_block(bytes.as_ref())
        .replace('+', "-")
        .replace('/', "_")
        .replace('=', "")
}

/// A signing key.
#[derive(Clone)]
pub struct Key {
    /// The `kid` of its tokens.
    pub id: String,
    /// The `alg` of its tokens.
    pub algorithm: &'static str,
    /// The key itself.
    pub private: PKey<Private>,
}

impl Key {
    /// A new key. One for `ES256` is quick to make.
    pub fn new(id: &str, algorithm: &'static str) -> Self {
        let on_curve =
            |curve| PKey::from_ec_key(EcKey::generate(&*EcGroup::from_curve_name(curve)?)?);
        let private = match algorithm {
            "ES256" => on_curve(Nid::X9_62_PRIME256V1),
            "ES384" => on_curve(Nid::SECP384R1),
            "EdDSA" => PKey::generate_ed25519(),
            _ if algorithm.starts_with("HS") => {
                PKey::hmac(format!("the secret of {id}").as_bytes())
            }
            _ => Rsa::generate(2_048).and_then(PKey::from_rsa),
        };
        Self {
            id: id.to_owned(),
            algorithm,
            private: private.expect("a key can be made"),
        }
    }

    /// The public key, for a file in `oauth2.signing_keys`.
    pub fn pem(&self) -> String {
        String::from_utf8_lossy(
            &self
                .private
                .public_key_to_pem()
                .expect("the key is not symmetric"),
        )
        .into_owned()
    }

    /// The public or symmetric key as a JWK that names no algorithm.
    pub fn jwk(&self) -> Value {
        let Self { id, private, .. } = self;
        let jwk = match private.id() {
            Id::RSA => private
                .rsa()
                .map(|rsa| json!({"kid": id, "kty": "RSA", "n": base64(rsa.n().to_vec()), "e": base64(rsa.e().to_vec())})),
            // The encoding ends with the two coordinates.
            Id::EC => private.public_key_to_der().map(|der| {
                let mut ends = der.rchunks(private.bits() as usize / 8).map(base64);
                json!({"kid": id, "kty": "EC", "crv": format!("P-{}", private.bits()), "y": ends.next(), "x": ends.next()})
            }),
            Id::ED25519 => private.raw_public_key().map(|x| json!({"kid": id, "kty": "OKP", "crv": "Ed25519", "x": base64(x)})),
            _ => private.raw_private_key().map(|secret| json!({"kid": id, "kty": "oct", "k": base64(secret)})),
        };
        jwk.expect("the key has these parts")
    }

    /// A token with these claims.
    pub fn sign(&self, claims: &Value) -> String {
        self.sign_with(
            &json!({"typ": "JWT", "alg": self.algorithm, "kid": self.id}),
            claims,
        )
    }

    /// A token that is signed with the key's algorithm, whatever the header says.
    pub fn sign_with(&self, header: &Value, claims: &Value) -> String {
        let message = format!(
            "{}.{}",
            base64(header.to_string()),
            base64(claims.to_string())
        );
        format!(
            "{message}.{}",
            base64(
                self.signature(message.as_bytes())
                    .expect("the algorithm fits the key")
            )
        )
    }

    fn signature(&self, message: &[u8]) -> Result<Vec<u8>, ErrorStack> {
        let (family, bits) = self.algorithm.split_at(2);
        let mut signer = match MessageDigest::from_name(&format!("SHA{bits}")) {
            Some(digest) => Signer::new(digest, &self.private)?,
            None => Signer::new_without_digest(&self.private)?,
        };
        if family == "PS" {
            signer.set_rsa_padding(Padding::PKCS1_PSS)?;
            signer.set_rsa_pss_saltlen(RsaPssSaltlen::DIGEST_LENGTH)?;
        }
        let signature = signer.sign_oneshot_to_vec(message)?;
        if family != "ES" {
            return Ok(signature);
        }
        let pair = EcdsaSig::from_der(&signature)?;
        let len = self.private.bits().cast_signed() / 8;
        Ok([pair.r().to_vec_padded(len)?, pair.s().to_vec_padded(len)?].concat())
    }
}

/// An HTTPS server with fixed answers. Its discovery document names `/keys`, `/authorize`, `/token`
/// and `/logout`.
pub struct Provider {
    /// Its URL, for `oauth2.issuer`.
    pub issuer: String,
    /// For `oauth2.tls_ca_file`.
    pub ca_file: String,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// By path.
    answers: BTreeMap<String, String>,
    /// The path and the whole text of each.
    requests: Vec<(String, String)>,
}

impl Provider {
    /// Serves these keys until the process ends. Its certificates are made in `directory`.
    pub fn start(directory: PathBuf, keys: &[&Key]) -> Self {
        let authority = Authority::new(directory);
        authority.issue("provider", "provider");
        let mut tls = SslAcceptor::mozilla_intermediate_v5(SslMethod::tls()).expect("a context");
        tls.set_certificate_chain_file(authority.file("provider.pem"))
            .expect("a certificate");
        tls.set_private_key_file(authority.file("provider.key"), SslFiletype::PEM)
            .expect("its key");
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let issuer = format!("https://{}", listener.local_addr().expect("it is bound"));
        let provider = Self {
            issuer,
            ca_file: authority.file("ca.pem").display().to_string(),
            state: Arc::default(),
        };
        let url = |path| format!("{}{path}", provider.issuer);
        let document = json!({
            "issuer": url(""), "jwks_uri": url("/keys"), "authorization_endpoint": url("/authorize"),
            "token_endpoint": url("/token"), "end_session_endpoint": url("/logout"),
        });
        provider.answer(DISCOVERY, &document);
        provider.publish(keys);
        let tls = tls.build();
        let state = Arc::clone(&provider.state);
        thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let tls = tls.clone();
                let state = Arc::clone(&state);
                thread::spawn(move || serve(&tls, socket, &state));
            }
        });
        provider
    }

    /// Replaces the key set.
    pub fn publish(&self, keys: &[&Key]) {
        self.answer(
            "/keys",
            &json!({"keys": keys.iter().map(|key| key.jwk()).collect::<Vec<_>>()}),
        );
    }

    /// Sets the answer for a path.
    pub fn answer(&self, path: &str, body: &Value) {
        let len = body.to_string().len();
        self.answer_raw(
            path,
            &format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {len}\r\n\r\n{body}"),
        );
    }

    /// Sets all that is sent for a path. The connection then stays open, so an incomplete answer
    /// hangs.
    pub fn answer_raw(&self, path: &str, text: &str) {
        self.state
            .lock()
            .expect("no panic")
            .answers
            .insert(path.to_owned(), text.to_owned());
    }

    /// The requests for a path so far, each with its head and its body.
    pub fn requests(&self, path: &str) -> Vec<String> {
        let state = self.state.lock().expect("no panic");
        state
            .requests
            .iter()
            .filter(|(asked, _)| asked == path)
            .map(|(_, text)| text.clone())
            .collect()
    }
}

fn serve(tls: &SslAcceptor, socket: TcpStream, state: &Mutex<State>) -> Option<u64> {
    let mut stream = BufReader::new(tls.accept(socket).ok()?);
    let mut request = String::new();
    while stream.read_line(&mut request).ok()? > 2 {}
    let len = request.lines().find_map(|line| {
        line.to_lowercase()
            .strip_prefix("content-length: ")?
            .parse()
            .ok()
    });
    stream
        .by_ref()
        .take(len.unwrap_or(0))
        .read_to_string(&mut request)
        .ok()?;
    let path = request.split([' ', '?']).nth(1)?.to_owned();
    let answer = state.lock().ok()?.answers.get(&path).cloned();
    state.lock().ok()?.requests.push((path, request));
    let missing = "HTTP/1.1 404 Not Found\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
    stream
        .get_mut()
        .write_all(answer.as_deref().unwrap_or(missing).as_bytes())
        .ok()?;
    io::copy(&mut stream, &mut io::sink()).ok()
}
