//! Serves the dashboard's static files (docs/operating/dashboard.md), which are embedded in the binary. They need no
//! access token, unlike the data that they display.

use axum::Router;
use axum::http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS};
use axum::routing::get;

use super::handle_other_method;

/// The Content Security Policy: the page loads nothing from other origins, runs only its own scripts, and cannot be
/// framed. The hash allows the inline script in `index.html`.
const CSP: &str = "default-src 'none'; script-src 'self' 'sha256-eFjo5ftaWEv3LYzE1uN6na1+Yev7i8ntgVmj9vpAXBo='; \
    style-src 'self'; img-src 'self' data:; connect-src 'self'; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'";

const HTML: &str = "text/html; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";

/// URL path, content type and content.
type File = (&'static str, &'static str, &'static str);

macro_rules! file {
    ($path:literal, $content_type:expr) => {
        (concat!("/", $path), $content_type, include_str!(concat!("../dashboard/", $path)))
    };
}

const FILES: [File; 24] = [
    ("/", HTML, include_str!("../dashboard/index.html")),
    file!("style.css", STYLE),
    file!("api.js", SCRIPT),
    file!("app.js", SCRIPT),
    file!("chart.js", SCRIPT),
    file!("dom.js", SCRIPT),
    file!("format.js", SCRIPT),
    file!("geometry.js", SCRIPT),
    file!("gestures.js", SCRIPT),
    file!("queries.js", SCRIPT),
    file!("ring.js", SCRIPT),
    file!("health.js", SCRIPT),
    file!("token.js", SCRIPT),
    file!("values.js", SCRIPT),
    file!("views/cluster.js", SCRIPT),
    file!("views/copies.js", SCRIPT),
    file!("views/editor.js", SCRIPT),
    file!("views/experiments.js", SCRIPT),
    file!("views/key.js", SCRIPT),
    file!("views/key_list.js", SCRIPT),
    file!("views/keys.js", SCRIPT),
    file!("views/plan.js", SCRIPT),
    file!("views/requests.js", SCRIPT),
    file!("views/topology.js", SCRIPT),
];

/// Returns a router that serves the files.
pub(super) fn files() -> Router {
    let mut router = Router::new();
    for (path, content_type, text) in FILES {
        let headers = [
            (CONTENT_TYPE, content_type),
            (CONTENT_SECURITY_POLICY, CSP),
            (X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (REFERRER_POLICY, "no-referrer"),
        ];
        router = router.route(path, get((headers, text)));
    }
    router.method_not_allowed_fallback(handle_other_method)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    /// Size limit for the dashboard, which must load quickly over slow connections.
    const MAX_BYTES: usize = 140_000;

    fn count(dir: &Path) -> usize {
        let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        entries.map(|path| if path.is_dir() { count(&path) } else { 1 }).sum()
    }

    #[test]
    fn all_files_are_served_and_small() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("dashboard");
        assert_eq!(count(&dir), FILES.len());
        let bytes: usize = FILES.iter().map(|(.., text)| text.len()).sum();
        assert!(bytes <= MAX_BYTES, "the dashboard has {bytes} bytes");
    }
}
