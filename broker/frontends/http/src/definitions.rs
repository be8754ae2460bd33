//! The endpoints that export and import definitions, in the same format as `warrenctl`.

use std::rc::Rc;

use warren_api::Request;
use warren_operations::definitions::confine_to_vhost;

use super::Api;
use super::request::Call;
use super::response::{Handled, Response};
use warren_operations::dispatch;

fn vhost(api: &Api, call: &Call) -> Result<Option<String>, Response> {
    let vhost =
        Some(call.name("vhost")).filter(|_| call.names.iter().any(|(key, _)| *key == "vhost"));
    match vhost {
        Some(vhost) if !api.broker.view().vhost_exists(vhost) => {
            Err(Response::bad_request("vhost_not_found"))
        }
        vhost => Ok(vhost.map(str::to_owned)),
    }
}

pub(super) async fn export(api: Rc<Api>, call: Call) -> Handled {
    let vhost = vhost(&api, &call)?;
    let pieces = dispatch::perform(
        &api.broker,
        Request::new("export_definitions").with("vhost", vhost),
    )
    .await?;
    let text: String = pieces.iter().filter_map(|piece| piece.as_str()).collect();
    let answer = Response::text(text);
    let Some(name) = call.query("download") else {
        return Ok(answer);
    };
    let name: String = name
        .chars()
        .filter(|char| !char.is_control() && !matches!(char, '"' | '\\'))
        .collect();
    Ok(answer.with(
        "content-disposition",
        format!("attachment; filename=\"{name}\""),
    ))
}

pub(super) async fn import(api: Rc<Api>, call: Call) -> Handled {
    let vhost = vhost(&api, &call)?;
    let kind = call.header("content-type").unwrap_or_default();
    let body = match boundary(kind) {
        Some(boundary) => part(&call.body, &boundary)
            .ok_or_else(|| Response::bad_request("the form has no part 'file'"))?,
        None => &call.body,
    };
    let text = std::str::from_utf8(body).map_err(|_| Response::bad_request("not_json"))?;
    let definitions = if vhost.is_some() {
        confine_to_vhost(text)
    } else {
        text.to_owned()
    };
    dispatch::perform(
        &api.broker,
        call.request("import_definitions").with("text", definitions),
    )
    .await?;
    api.broker.caches.invalidate();
    Ok(Response::done())
}

/// The boundary, if the content type is `multipart/form-data`.
fn boundary(kind: &str) -> Option<String> {
    let (kind, parameters) = kind.split_once(';')?;
    if !kind.trim().eq_ignore_ascii_case("multipart/form-data") {
        return None;
    }
    let mut parameters = parameters
        .split(';')
        .filter_map(|parameter| parameter.trim().split_once('='));
    let (_, boundary) = parameters.find(|(name, _)| name.eq_ignore_ascii_case("boundary"))?;
    Some(boundary.trim_matches('"').to_owned())
}

fn find(text: &[u8], wanted: &[u8]) -> Option<usize> {
    text.windows(wanted.len())
        .position(|window| window == wanted)
}

/// The content of the part `file`.
fn part<'a>(mut body: &'a [u8], boundary: &str) -> Option<&'a [u8]> {
    let boundary = format!("--{boundary}");
    loop {
        body = &body[find(body, boundary.as_bytes())? + boundary.len()..];
        let head = find(body, b"\r\n\r\n")?;
        let content = &body[head + 4..];
        let end = find(content, format!("\r\n{boundary}").as_bytes())?;
        if find(&body[..head], b"name=\"file\"").is_some() {
            return Some(&content[..end]);
        }
        body = &content[end..];
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_of_a_form_is_found() {
        let kind = "multipart/form-data; boundary=\"x-y\"";
        assert_eq!(boundary(kind).as_deref(), Some("x-y"));
        assert_eq!(boundary("application/json; charset=utf-8"), None);
        let form = "--x-y\r\nContent-Disposition: form-data; name=\"auth\"\r\n\r\nabc\r\n\
                    --x-y\r\nContent-Disposition: form-data; name=\"file\"; filename=\"a\"\r\n\r\n{\"a\":\r\n1}\r\n--x-y--\r\n";
        assert_eq!(part(form.as_bytes(), "x-y"), Some(&b"{\"a\":\r\n1}"[..]));
        assert_eq!(part(&form.as_bytes()[..50], "x-y"), None);
    }
}
