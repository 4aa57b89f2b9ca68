//! The page at `/`: three files that are part of the program, and `/overview`, which they show.

use axum::Router;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use flotilla_client::{json, pb};
use tonic::Status;

/// The browser loads nothing from elsewhere, and refuses to take any text for markup.
const SECURITY_POLICY: &str =
    "default-src 'self'; img-src data:; require-trusted-types-for 'script'";

pub(super) fn routes(
    pages: Router,
    overview: impl Fn() -> Result<pb::Overview, Status> + Clone + Send + Sync + 'static,
) -> Router {
    let file = |kind, text: &'static str| get(move || async move { respond(kind, text) });
    let overview = move || async move {
        match overview() {
            Ok(overview) => respond("application/json", json::overview(&overview).to_string()),
            Err(why) => (StatusCode::SERVICE_UNAVAILABLE, why.message().to_owned()).into_response(),
        }
    };
    pages
        .route("/", file("text/html; charset=utf-8", include_str!("page.html")))
        .route("/page.css", file("text/css", include_str!("page.css")))
        .route("/page.js", file("text/javascript", include_str!("page.js")))
        .route("/overview", get(overview))
}

pub(super) fn respond(kind: &'static str, body: impl IntoResponse) -> Response {
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::CONTENT_SECURITY_POLICY, SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    (headers, body).into_response()
}
