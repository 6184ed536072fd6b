//! The page for browsers: files of `page/`, which are part of the binary. What is on it comes from the API, so there is nothing here but the files.
//!
//! `index.html` names the others under a path with a checksum of all of them, so that browsers keep them for good and load them once.

use std::sync::LazyLock;

use axum::Router;
use axum::extract::{Path, RawQuery};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use bytes::Bytes;

use crate::resources::auth::CALLBACK;

/// What the page may do: load its own files and ask its own node. Nothing else, whatever got into it.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";
/// What stands for the checksum in `index.html`.
const VERSION: &str = "VERSION";

/// A file as it is sent.
#[derive(Debug)]
struct File {
    name: &'static str,
    kind: &'static str,
    plain: Bytes,
    /// Changes with the content.
    etag: HeaderValue,
}

/// All files, and the checksum of all.
#[derive(Debug)]
struct Files {
    version: String,
    all: Vec<File>,
}

macro_rules! embedded {
    ($($name:literal)*) => { &[$(($name, include_str!(concat!("page/", $name)))),*] };
}

/// The sources: a test compares the names with the directory.
const SOURCES: &[(&str, &str)] = embedded! {
    "api.js"
    "arguments.js"
    "bindings.js"
    "browse.js"
    "bulk.js"
    "chart.js"
    "consumers.js"
    "data.css"
    "definitions.js"
    "delayed.js"
    "dialog.js"
    "dom.js"
    "flow.js"
    "form.js"
    "format.js"
    "forms.css"
    "frame.css"
    "frame.js"
    "graph.js"
    "icon.svg"
    "index.html"
    "json.js"
    "limits.js"
    "list.js"
    "login.js"
    "main.js"
    "message.js"
    "message_actions.js"
    "message_download.js"
    "notices.js"
    "paged.js"
    "pages/channel.js"
    "pages/channels.js"
    "pages/cluster.js"
    "pages/connection.js"
    "pages/connections.js"
    "pages/consumers.js"
    "pages/exchange.js"
    "pages/exchanges.js"
    "pages/features.js"
    "pages/federation.js"
    "pages/limits.js"
    "pages/map.js"
    "pages/mqtt_sessions.js"
    "pages/node.js"
    "pages/operator_policy.js"
    "pages/overview.js"
    "pages/policies.js"
    "pages/policy.js"
    "pages/problems.js"
    "pages/queue.js"
    "pages/queues.js"
    "pages/retained_messages.js"
    "pages/shovel.js"
    "pages/shovels.js"
    "pages/stream_connections.js"
    "pages/upstream.js"
    "pages/user.js"
    "pages/users.js"
    "pages/vhost.js"
    "pages/vhosts.js"
    "parts.js"
    "permissions.js"
    "publish.js"
    "readers.js"
    "replay.js"
    "resend.js"
    "router.js"
    "screen.js"
    "search.js"
    "session.js"
    "sign_in.js"
    "style.css"
    "suggest.js"
    "table.js"
    "take.js"
    "uris.js"
    "work_queue.js"
};

static FILES: LazyLock<Files> = LazyLock::new(|| {
    let sum = SOURCES.iter().fold(0, |sum, (_, text)| crc32c::crc32c_append(sum, text.as_bytes()));
    let version = format!("{sum:08x}");
    let file = |&(name, text): &(&'static str, &str)| {
        let kind = match name.rsplit('.').next() {
            Some("html") => "text/html; charset=utf-8",
            Some("js") => "text/javascript; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            _ => "image/svg+xml",
        };
        let plain = if name == "index.html" { text.replace(VERSION, &version) } else { without_doc_lines(text) };
        let etag = HeaderValue::from_str(&format!("W/\"{:08x}\"", crc32c::crc32c(plain.as_bytes())));
        File { name, kind, plain: plain.into(), etag: etag.expect("digits") }
    };
    Files { all: SOURCES.iter().map(file).collect(), version }
});

/// Empties the lines that consist of one documentation comment, which browsers do not need. Line numbers stay the same.
fn without_doc_lines(source: &str) -> String {
    let is_doc = |line: &str| line.starts_with("/**") && line.split_once("*/").is_some_and(|(_, rest)| rest.is_empty());
    source.split_inclusive('\n').map(|line| if is_doc(line.trim()) { "\n" } else { line }).collect()
}

/// Adds the page at the beginning of the site, and its files under `page/`.
pub(crate) fn add_to(router: Router, prefix: &str) -> Router {
    let index = |headers: HeaderMap| async move { answer("index.html", None, &headers) };
    let file = |Path((version, name)): Path<(String, String)>, headers: HeaderMap| async move {
        answer(&name, Some(&version), &headers)
    };
    let mut router = router.route(&format!("{prefix}/page/{{version}}/{{*name}}"), get(file));
    for path in ["/", "/index.html"] {
        router = router.route(&format!("{prefix}{path}"), get(index));
    }
    // Issuers send browsers here, where RabbitMQ has a page of its own for them: what they bring along is for the one page that there is.
    let back = |RawQuery(query): RawQuery| async move {
        let to = HeaderValue::from_str(&format!("../../?{}", query.unwrap_or_default()));
        let headers =
            to.map(|to| [(header::LOCATION, to), (header::CACHE_CONTROL, HeaderValue::from_static("no-store"))]);
        headers.map_or_else(
            |_| StatusCode::BAD_REQUEST.into_response(),
            |headers| (StatusCode::FOUND, headers).into_response(),
        )
    };
    router = router.route(&format!("{prefix}/{CALLBACK}"), get(back));
    if !prefix.is_empty() {
        // Addresses in the page are relative: without the slash they would lead beside the prefix.
        let to = [(header::LOCATION, format!("{prefix}/"))];
        let redirect = get(move || async { (StatusCode::MOVED_PERMANENTLY, to) });
        router = router.route(prefix, redirect.clone()).route("/", redirect);
    }
    router
}

/// `version`: the checksum in the address, if there is one.
fn answer(name: &str, version: Option<&str>, asked: &HeaderMap) -> Response {
    let files = &*FILES;
    let Some(file) = files.all.iter().find(|file| file.name == name) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    // During an upgrade another node may have written `index.html`: what it names is answered, but not to be kept.
    let caching = if version == Some(&files.version) { "public, max-age=31536000, immutable" } else { "no-cache" };
    let is_known = asked.get(header::IF_NONE_MATCH).is_some_and(|known| known == file.etag);
    let mut response =
        if is_known { StatusCode::NOT_MODIFIED.into_response() } else { file.plain.clone().into_response() };
    let headers = response.headers_mut();
    headers.insert(header::ETAG, file.etag.clone());
    let fixed = [
        (header::CONTENT_TYPE, file.kind),
        (header::CACHE_CONTROL, caching),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
    ];
    for (name, value) in fixed {
        headers.insert(name, HeaderValue::from_static(value));
    }
    response
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;

    /// All bytes of the page, before they are compressed: it has to be there at once on a slow line, too.
    const MOST_BYTES: usize = 300_000;

    fn names_in(directory: &Path, prefix: &str, names: &mut BTreeSet<String>) {
        for entry in directory.read_dir().expect("the directory of the page") {
            let path = entry.expect("an entry").path();
            let name = format!("{prefix}{}", path.file_name().expect("a name").to_string_lossy());
            if path.is_dir() {
                names_in(&path, &format!("{name}/"), names);
            } else {
                names.insert(name);
            }
        }
    }

    #[test]
    fn every_file_of_the_page_is_embedded_and_all_are_small() {
        let mut names = BTreeSet::new();
        names_in(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src/page"), "", &mut names);
        assert_eq!(names, SOURCES.iter().map(|(name, _)| (*name).to_owned()).collect());
        let bytes: usize = FILES.all.iter().map(|file| file.plain.len()).sum();
        assert!(bytes < MOST_BYTES, "{bytes}");
    }

    #[test]
    fn the_first_page_names_files_that_are_there_and_may_be_kept() {
        let index = FILES.all.iter().find(|file| file.name == "index.html").expect("the first page");
        let index = std::str::from_utf8(&index.plain).expect("text");
        let named: Vec<&str> = index.split("\"page/").skip(1).filter_map(|rest| rest.split('"').next()).collect();
        assert!(named.len() > 3);
        for address in named {
            let (version, name) = address.split_once('/').expect("a version and a name");
            let response = answer(name, Some(version), &HeaderMap::new());
            assert_eq!(response.status(), StatusCode::OK, "{name}");
            assert!(response.headers()[header::CACHE_CONTROL].to_str().expect("text").contains("immutable"), "{name}");
        }
    }

    /// The modules that a module cannot do without, with theirs.
    fn imports_of(name: &str, found: &mut BTreeSet<String>) {
        if !found.insert(name.to_owned()) {
            return;
        }
        let (_, text) = SOURCES.iter().find(|(other, _)| *other == name).expect("a module");
        for line in text.lines().filter(|line| !line.trim_start().starts_with(['*', '/'])) {
            let Some((_, from)) = line.split_once(" from './").or_else(|| line.split_once(" from '../")) else {
                continue;
            };
            let directory = if line.contains(" from './") {
                name.rsplit_once('/').map_or("", |(directory, _)| directory)
            } else {
                ""
            };
            let path = format!("{directory}/{}", from.trim_end_matches("';"));
            imports_of(path.trim_start_matches('/'), found);
        }
    }

    #[test]
    fn the_first_page_names_all_that_the_first_view_needs() {
        let mut needed = BTreeSet::new();
        imports_of("main.js", &mut needed);
        imports_of("pages/overview.js", &mut needed);
        let (_, index) = SOURCES.iter().find(|(name, _)| *name == "index.html").expect("the first page");
        let named = index.split("page/VERSION/").skip(1).filter_map(|rest| rest.split('"').next());
        let named: BTreeSet<String> = named.filter(|name| name.ends_with(".js")).map(str::to_owned).collect();
        assert_eq!(named, needed, "else a browser finds them one after the other");
    }

    #[test]
    fn what_a_browser_has_is_not_sent_again() {
        let mut headers = HeaderMap::new();
        let first = answer("main.js", Some("old"), &headers);
        assert_eq!(first.headers()[header::CACHE_CONTROL], "no-cache");
        headers.insert(header::IF_NONE_MATCH, first.headers()[header::ETAG].clone());
        assert_eq!(answer("main.js", Some("old"), &headers).status(), StatusCode::NOT_MODIFIED);
        assert_eq!(answer("../page.rs", None, &headers).status(), StatusCode::NOT_FOUND);
    }
}
