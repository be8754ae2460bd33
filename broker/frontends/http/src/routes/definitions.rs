//! Exports and imports of definitions, in the same format as `warrenctl`'s.

use std::rc::Rc;

use schemars::JsonSchema;
use warren_api::{Operation, Reply as _};
use warren_operations::definitions::{
    DownloadDefinitions, DownloadVhostDefinitions, UploadDefinitions,
};

use crate::Api;
use crate::request::Call;
use crate::response::{Handled, Response};
use crate::route::{PathCheck, Routes, respond};

/// RabbitMQ's response for the definitions of a virtual host that does not exist.
const NO_VHOST: PathCheck = PathCheck::Responds(|| Response::bad_request("vhost_not_found"));

const DOCUMENT: &str = "Definitions, as an export has them. Any section may be missing.";

#[derive(JsonSchema)]
#[expect(dead_code, reason = "it only describes what `download` reads")]
struct DownloadQuery {
    /// A file name, under which a browser saves the document.
    download: Option<String>,
}

#[rustfmt::skip]
pub(super) fn add(routes: &mut Routes) {
    routes.get::<DownloadDefinitions>("/definitions").handler_reads_query::<DownloadQuery>().heavy().handler(download);
    routes.post::<UploadDefinitions>("/definitions").no_body().handler_reads_body(DOCUMENT).large_body().handler(upload);
    routes.get::<DownloadVhostDefinitions>("/definitions/{vhost}").handler_reads_query::<DownloadQuery>().path_check(NO_VHOST).heavy().handler(download);
    routes.post::<UploadDefinitions>("/definitions/{vhost}").no_body().handler_reads_body(DOCUMENT).large_body().path_check(NO_VHOST).handler(upload);

    // The older name of `/definitions`.
    routes.get::<DownloadDefinitions>("/all-configuration").handler_reads_query::<DownloadQuery>().heavy().handler(download);
    routes.post::<UploadDefinitions>("/all-configuration").no_body().handler_reads_body(DOCUMENT).large_body().handler(upload);
}

/// Responds with the document. The parameter `download` makes it an attachment with that name.
async fn download<O: Operation>(api: Rc<Api>, call: Call, export: O) -> Handled {
    let document = api.perform(&call, export).await?;
    let response = respond(&call, document.into_answer()).await?;
    let Some(name) = call.query("download") else {
        return Ok(response);
    };

    let mut name = name.to_owned();
    name.retain(|character| !character.is_control() && !matches!(character, '"' | '\\'));
    let disposition = format!("attachment; filename=\"{name}\"");
    Ok(response.with("content-disposition", disposition))
}

/// Imports the body, or the part `file` of a multipart form.
async fn upload(api: Rc<Api>, call: Call, mut import: UploadDefinitions) -> Handled {
    let content_type = call.header("content-type").unwrap_or_default();
    let document = match multipart_boundary(content_type) {
        Some(boundary) => file_part(&call.body, boundary)
            .ok_or_else(|| Response::bad_request("the form has no part 'file'"))?,
        None => &call.body,
    };
    let text = std::str::from_utf8(document).map_err(|_| Response::bad_request("not_json"))?;
    import.text = text.to_owned();

    // Even an empty name in the path must confine the import to one virtual host.
    if call.has_name("vhost") {
        import.vhost = Some(call.name("vhost").to_owned());
    }

    api.perform(&call, import).await?;
    Ok(Response::done())
}

/// The boundary between the parts, if the content type is `multipart/form-data`.
fn multipart_boundary(content_type: &str) -> Option<&str> {
    let (media_type, parameters) = content_type.split_once(';')?;
    if !media_type
        .trim()
        .eq_ignore_ascii_case("multipart/form-data")
    {
        return None;
    }

    for parameter in parameters.split(';') {
        if let Some((name, value)) = parameter.trim().split_once('=')
            && name.eq_ignore_ascii_case("boundary")
        {
            return Some(value.trim_matches('"'));
        }
    }
    None
}

/// The content of a form's part `file`.
fn file_part<'a>(form: &'a [u8], boundary: &str) -> Option<&'a [u8]> {
    let part_start = format!("--{boundary}");
    let part_end = format!("\r\n--{boundary}");

    let mut rest = form;
    loop {
        let (_, part) = split_once(rest, part_start.as_bytes())?;
        let (headers, after_headers) = split_once(part, b"\r\n\r\n")?;
        let (content, _) = split_once(after_headers, part_end.as_bytes())?;
        if split_once(headers, b"name=\"file\"").is_some() {
            return Some(content);
        }
        rest = &after_headers[content.len()..];
    }
}

/// The bytes before and after the first `separator`.
fn split_once<'a>(bytes: &'a [u8], separator: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let mut windows = bytes.windows(separator.len());
    let start = windows.position(|window| window == separator)?;
    Some((&bytes[..start], &bytes[start + separator.len()..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_multipart_form_has_a_boundary() {
        let content_type = "multipart/form-data; boundary=\"x-y\"";
        assert_eq!(multipart_boundary(content_type), Some("x-y"));
        assert_eq!(multipart_boundary("application/json; charset=utf-8"), None);
    }

    #[test]
    fn the_file_of_a_form_is_found() {
        let form = b"--x-y\r\n\
            Content-Disposition: form-data; name=\"auth\"\r\n\
            \r\n\
            abc\r\n\
            --x-y\r\n\
            Content-Disposition: form-data; name=\"file\"; filename=\"a\"\r\n\
            \r\n\
            {\"a\":\r\n1}\r\n\
            --x-y--\r\n";
        assert_eq!(file_part(form, "x-y"), Some(&b"{\"a\":\r\n1}"[..]));
        assert_eq!(file_part(&form[..50], "x-y"), None);
    }
}
