//! The API reference page, generated from the route table.

use std::fmt::Write as _;

use axum::Router;
use axum::http::{StatusCode, header};
use axum::response::Html;
use axum::routing::get;

use crate::routes::{RESOURCES, Resource, Verb};

/// Adds the reference page and the redirects that RabbitMQ serves for `/api`, `/cli` and `/mgmt`.
pub(crate) fn add_to(router: Router, prefix: &str) -> Router {
    let page = format!("{prefix}/api/index.html");
    let text = list();
    let mut router = router.route(&page, get(move || async { Html(text) }));
    for path in ["/api", "/api/", "/cli", "/cli/"] {
        let to = [(header::LOCATION, page.clone())];
        router = router.route(&format!("{prefix}{path}"), get(move || async { (StatusCode::MOVED_PERMANENTLY, to) }));
    }
    let to = [(header::LOCATION, format!("{prefix}/"))];
    router.route(&format!("{prefix}/mgmt"), get(move || async { (StatusCode::MOVED_PERMANENTLY, to) }))
}

/// Every method of every path, with the tag and the virtual host permission that it requires.
fn list() -> String {
    let mut rows = "<tr><th>Method</th><th>Path</th><th>Tag</th><th>Virtual host permission</th></tr>\n".to_owned();
    for Resource { path, methods } in RESOURCES {
        for Verb { method, role, scope, .. } in *methods {
            let (tag, permission) = (role.name(), scope.description());
            let _ = writeln!(rows, "<tr><td>{method}</td><td>/api{path}</td><td>{tag}</td><td>{permission}</td></tr>");
        }
    }
    format!(
        "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\"><title>WarrenMQ HTTP API</title></head><body>\n\
         <h1>WarrenMQ HTTP API</h1>\n<p>Paths and answers are those of RabbitMQ's management API.</p>\n<table>\n{rows}</table>\n</body></html>\n"
    )
}
