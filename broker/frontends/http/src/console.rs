//! The web console: the files of the folder `console`, embedded in the binary.
//!
//! They are served unchanged at `/`. The page is self-contained: it calls the same node's HTTP API
//! with the user's token, and its content security policy allows no other source of scripts, styles
//! or data. The endpoints that it needs beyond RabbitMQ's API are under `/api/warren`, with their
//! handlers in the submodules.

use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hyper::HeaderMap;
use include_dir::{Dir, include_dir};
use sha2::{Digest as _, Sha256};

use super::body::{StaticBody, listed};
use super::response::Response;

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; \
    manifest-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

struct File {
    path: &'static str,
    body: StaticBody,
    /// A weak ETag, because the body may be sent compressed.
    etag: String,
}

/// Cargo notices a changed file, but a new one only with the next change of another file.
static FOLDER: Dir<'_> = include_dir!("$CARGO_MANIFEST_DIR/../console");
static FILES: LazyLock<Vec<File>> = LazyLock::new(|| files_below(&FOLDER));

fn files_below(folder: &'static Dir<'_>) -> Vec<File> {
    let own = folder
        .files()
        .filter_map(|file| Some(File::new(file.path().to_str()?, file.contents())));
    own.chain(folder.dirs().flat_map(files_below)).collect()
}

impl File {
    fn new(path: &'static str, content: &'static [u8]) -> Self {
        let digest = Sha256::digest(content);
        let etag = format!("W/\"{}\"", URL_SAFE_NO_PAD.encode(&digest[..12]));
        Self {
            path,
            body: StaticBody::new(content),
            etag,
        }
    }

    fn content_type(&self) -> &'static str {
        match self.path.rsplit_once('.') {
            Some((_, "html")) => "text/html; charset=utf-8",
            Some((_, "js")) => "text/javascript; charset=utf-8",
            Some((_, "css")) => "text/css; charset=utf-8",
            Some((_, "svg")) => "image/svg+xml",
            _ => "text/plain; charset=utf-8",
        }
    }
}

/// The file at this path, which begins with `/`; `None` if there is none.
pub(super) fn get(path: &str, headers: &HeaderMap) -> Option<Response> {
    let path = match path.strip_prefix('/')? {
        "" => "index.html",
        path => path,
    };
    let file = FILES.iter().find(|file| file.path == path)?;

    let is_cached = listed(headers, "if-none-match").any(|etag| etag == file.etag);
    let response = if is_cached {
        Response::empty(304)
    } else {
        file.body.response_for(headers)
    };
    let mut response = response
        .with("content-type", file.content_type())
        .with("etag", &file.etag)
        .with("x-content-type-options", "nosniff");

    // Only the HTML page needs the content security policy, which also covers everything that the
    // page loads.
    if file.path == "index.html" {
        response = response
            .with("content-security-policy", POLICY)
            .with("referrer-policy", "no-referrer");
    }
    Some(response)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use hyper::header::HeaderValue;

    use super::*;
    use crate::body::Rest;

    fn with(name: &'static str, value: &str) -> HeaderMap {
        let value = HeaderValue::from_str(value).expect("a plain text");
        [(hyper::header::HeaderName::from_static(name), value)]
            .into_iter()
            .collect()
    }

    fn header<'a>(answer: &'a Response, wanted: &str) -> Option<&'a str> {
        let found = answer.headers.iter().find(|(name, _)| *name == wanted);
        found.map(|(_, value)| value.as_str())
    }

    #[test]
    fn every_file_of_the_folder_is_served() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../console");
        let mut folders = vec![root.clone()];
        let mut found = BTreeSet::new();
        while let Some(folder) = folders.pop() {
            for entry in std::fs::read_dir(folder).expect("the folder is there") {
                let path = entry.expect("the folder can be read").path();
                if path.is_dir() {
                    folders.push(path);
                } else {
                    let name = path
                        .strip_prefix(&root)
                        .expect("it is below")
                        .to_string_lossy();
                    found.insert(name.into_owned());
                }
            }
        }
        let served: BTreeSet<String> = FILES.iter().map(|file| file.path.to_owned()).collect();
        assert_eq!(served, found);
    }

    #[test]
    fn a_matching_etag_gets_304() {
        let first = get("/app.js", &HeaderMap::new()).expect("a script");
        assert_eq!(
            header(&first, "content-type"),
            Some("text/javascript; charset=utf-8")
        );
        let etag = header(&first, "etag").expect("a tag");
        let again = get("/app.js", &with("if-none-match", etag)).expect("a script");
        assert_eq!((again.status, again.body.len()), (304, 0));
        let other = get("/app.js", &with("if-none-match", "\"x\"")).expect("a script");
        assert_eq!(other.status, 200);
    }

    #[test]
    fn files_are_precompressed_for_clients_that_accept_gzip() {
        let plain = get("/app.js", &HeaderMap::new()).expect("a script");
        let compressed = get("/app.js", &with("accept-encoding", "gzip")).expect("a script");
        assert!(matches!(compressed.rest, Some(Rest::Compressed)));
        let text = std::io::read_to_string(flate2::bufread::GzDecoder::new(&compressed.body[..]));
        assert_eq!(plain.body, text.expect("gzip"));
    }

    #[test]
    fn unknown_paths_are_not_served() {
        for path in [
            "",
            "/nope",
            "/../Cargo.toml",
            "/index.html/",
            "/cli/rabbitmqadmin",
        ] {
            assert!(get(path, &HeaderMap::new()).is_none(), "{path}");
        }
    }

    /// The page references every file that its first view needs, so that a browser fetches them in
    /// parallel.
    #[test]
    fn the_first_view_is_small() {
        let page = include_str!("../../console/index.html");
        let is_first = |file: &&File| {
            file.path == "index.html" || page.contains(&format!("\"{}\"", file.path))
        };
        let first: Vec<&File> = FILES.iter().filter(is_first).collect();
        assert!(first.len() > 10, "{} files", first.len());
        let sum: usize = first.iter().map(|file| file.body.gzip().len()).sum();
        assert!(sum < 100_000, "{sum} bytes");
        for file in first.iter().filter(|file| file.path.ends_with(".js")) {
            let text = FOLDER
                .get_file(file.path)
                .and_then(|file| file.contents_utf8())
                .expect("scripts are text");
            let (folder, name) = file.path.rsplit_once('/').unwrap_or(("", file.path));
            for import in text.replace("from \"", "from\"").split("from\"").skip(1) {
                let import = import.split('"').next().unwrap_or_default();
                let path = match import.strip_prefix("../") {
                    Some(above) => above.to_owned(),
                    None => [folder, import.trim_start_matches("./")].join("/"),
                };
                let path = path.trim_start_matches('/');
                assert!(
                    first.iter().any(|file| file.path == path),
                    "{name} needs {path}"
                );
            }
        }
    }
}
