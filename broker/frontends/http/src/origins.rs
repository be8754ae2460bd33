//! What the pages of other sites may do: nothing, unless the operator has allowed their origin
//! (CORS).

use hyper::{HeaderMap, Method};
use warren_config::HttpRules;

use super::response::Response;

/// The request's origin if it is allowed by name, or else `*` if all are allowed.
fn allowed<'a>(rules: &'a HttpRules, headers: &HeaderMap) -> Option<&'a str> {
    let find = |wanted: &str| {
        rules
            .cors_allow_origins
            .iter()
            .find(|origin| *origin == wanted)
    };
    find(headers.get("origin")?.to_str().ok()?)
        .or_else(|| find("*"))
        .map(String::as_str)
}

/// Adds the headers with which a browser shows the answer to the page of an allowed origin.
pub(super) fn share(rules: &HttpRules, headers: &HeaderMap, mut answer: Response) -> Response {
    let Some(origin) = allowed(rules, headers) else {
        return answer;
    };
    if origin != "*" {
        answer = answer.with("access-control-allow-credentials", "true");
    }
    // Only the answers to `OPTIONS` and to a wrong method have this header.
    if let Some((_, methods)) = answer
        .headers
        .iter()
        .find(|(name, _)| *name == "allow")
        .cloned()
    {
        let asked = headers
            .get("access-control-request-headers")
            .and_then(|value| value.to_str().ok());
        answer = answer
            .with("access-control-allow-methods", methods)
            .with("access-control-allow-headers", asked.unwrap_or_default())
            .with("access-control-max-age", rules.cors_max_age_s.to_string());
    }
    answer.with("access-control-allow-origin", origin)
}

/// CSRF protection. Browsers attach cached credentials to requests from any site, so only this
/// node's own pages and those of allowed origins may make changes.
///
/// Other clients send neither `Origin` nor `Sec-Fetch-Site`, and are not affected.
pub(super) fn check(
    rules: &HttpRules,
    method: &Method,
    headers: &HeaderMap,
) -> Result<(), Response> {
    let text = |name: &str| {
        headers
            .get(name)
            .map(|value| value.to_str().unwrap_or_default())
    };
    // Browsers send `Sec-Fetch-Site` only over TLS and to localhost.
    let is_foreign = match (text("sec-fetch-site"), text("origin")) {
        (Some(site), _) => !matches!(site, "same-origin" | "none"),
        // The console sends this header, because a proxy may change `Host`. Another site's page
        // would need a preflight request for it, which only an allowed origin is granted.
        (None, Some(_)) if headers.contains_key("x-warren-console") => false,
        (None, Some(origin)) => {
            let host = origin.split_once("://").map_or(origin, |(_, host)| host);
            let mut own = text("host").into_iter().chain(text("x-forwarded-host"));
            !own.any(|own| own.eq_ignore_ascii_case(host))
        }
        (None, None) => false,
    };
    // With `*`, a preflight request fails for cached credentials. A POST needs none unless it has
    // such a content type.
    let was_preflighted = method != Method::POST
        || text("content-type").is_some_and(|kind| kind.starts_with("application/json"));
    let is_allowed = allowed(rules, headers).is_some_and(|origin| origin != "*" || was_preflighted);
    if is_foreign && !is_allowed && !matches!(*method, Method::GET | Method::OPTIONS) {
        let text = "A page of another site may not change anything here";
        return Err(Response::error(403, "forbidden", text));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;

    use super::*;

    #[test]
    fn cross_site_writes_are_refused() {
        for (more, method, is_allowed) in [
            ("", Method::POST, true),
            (
                "sec-fetch-site=same-origin origin=https://proxy",
                Method::DELETE,
                true,
            ),
            ("sec-fetch-site=none", Method::PUT, true),
            ("sec-fetch-site=cross-site", Method::GET, true),
            ("sec-fetch-site=cross-site", Method::POST, false),
            ("sec-fetch-site=same-site", Method::DELETE, false),
            ("origin=http://node:15672", Method::POST, true),
            ("origin=http://node:8080", Method::POST, false),
            ("origin=null", Method::POST, false),
            (
                "origin=http://proxy x-forwarded-host=proxy",
                Method::POST,
                true,
            ),
            ("origin=http://proxy x-warren-console=1", Method::POST, true),
            (
                "allowed=https://a origin=https://a sec-fetch-site=cross-site",
                Method::POST,
                true,
            ),
            ("allowed=https://a origin=https://a.b", Method::PUT, false),
            (
                "allowed=* origin=https://a content-type=application/json",
                Method::POST,
                true,
            ),
            (
                "allowed=* origin=https://a content-type=text/plain",
                Method::POST,
                false,
            ),
        ] {
            let fields = more.split(' ').filter_map(|field| field.split_once('='));
            let allowed = fields
                .clone()
                .filter(|(name, _)| *name == "allowed")
                .map(|(_, origin)| origin.to_owned());
            let rules = HttpRules {
                cors_allow_origins: allowed.collect(),
                ..HttpRules::default()
            };
            let mut headers = HeaderMap::new();
            for (name, value) in fields.chain([("host", "node:15672")]) {
                headers.insert(name, HeaderValue::from_static(value));
            }
            assert_eq!(
                check(&rules, &method, &headers).is_ok(),
                is_allowed,
                "{method} with {more}"
            );
        }
    }
}
